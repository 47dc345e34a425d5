"""Schema of the prices file of ``paceline usage``."""

from collections.abc import Mapping
from decimal import Decimal
from typing import Annotated

from pydantic import Field

from paceline.common.config.base import StrictConfig

TOKENS_PER_PRICE = 1_000_000
_Amount = Annotated[Decimal, Field(ge=0, le=10**9)]


class ModelPrice(StrictConfig):
    """Prices per million tokens."""

    never_blank = ("cached_input",)

    input: _Amount
    output: _Amount
    cached_input: _Amount | None = None
    """Defaults to `input`."""

    def cost(self, counts: Mapping[str, int]) -> Decimal:
        """Return the cost of completed and interrupted responses. ``counts`` has the columns of the usage report."""
        cached = counts["cached_tokens"]
        uncached = counts["input_tokens"] + counts["interrupted_input_tokens"] - cached
        output = counts["output_tokens"] + counts["interrupted_output_tokens"]
        cached_price = self.input if self.cached_input is None else self.cached_input
        return (uncached * self.input + cached * cached_price + output * self.output) / TOKENS_PER_PRICE


class PriceList(StrictConfig):
    currency: str = Field("USD", min_length=1, max_length=16)
    models: dict[str, ModelPrice] = Field(min_length=1)
