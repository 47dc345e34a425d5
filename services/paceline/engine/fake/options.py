"""The options in a fake model's name."""

import math
from collections.abc import Callable
from dataclasses import dataclass, fields

from paceline.common.types.errors import InvalidRequest
from paceline.engine.fake.tokenizer import IM_END, VOCAB_SIZE

NAME = "fake"


@dataclass(frozen=True, slots=True)
class FakeOptions:
    """Options of a fake model, written in its name as ``fake:quality=0.8,step_ms=2``."""

    seed: int = 0  # a draft model uses its target's
    order: int = 2  # number of tokens that the next one depends on
    vocab_size: int = VOCAB_SIZE  # the default matches the fake tokenizer
    quality: float = 1.0  # 0 to 1; 1 is the target model itself
    spread: float = 3.0  # standard deviation of the logits; higher is more confident
    eos: float = 0.01  # approximate probability of EOS at each position
    step_ms: float = 0.0  # fixed duration of a step
    row_ms: float = 0.0  # additional duration per row

    def __post_init__(self) -> None:
        limits = {"order": 1, "vocab_size": 2, "quality": 0, "spread": 0, "eos": 0, "step_ms": 0, "row_ms": 0}
        for name, minimum in limits.items():
            if not minimum <= getattr(self, name) < math.inf:  # also rejects NaN
                raise InvalidRequest(f"fake.{name}", expected=f"{minimum} or more", got=getattr(self, name))
        for name in ("quality", "eos"):
            if getattr(self, name) > 1:
                raise InvalidRequest(f"fake.{name}", expected="at most 1", got=getattr(self, name))

    @property
    def eos_token_id(self) -> int:
        return min(IM_END, self.vocab_size - 1)


def parse_options(name: str) -> FakeOptions:
    """Parse a name such as ``fake:quality=0.8,step_ms=2``. Raises InvalidRequest for an unknown or malformed option."""
    kinds: dict[str, Callable[[str], int | float]] = {
        field.name: int if field.type is int else float for field in fields(FakeOptions)
    }
    values: dict[str, int | float] = {}
    head, _, tail = name.partition(":")
    if head != NAME:
        raise InvalidRequest("model", expected=f"{NAME}[:option=value,…]", got=name)
    for pair in filter(None, tail.split(",")):
        key, _, text = pair.partition("=")
        if key not in kinds:
            raise InvalidRequest("model", expected=f"fake options among {', '.join(kinds)}", got=key)
        try:
            values[key] = kinds[key](text)
        except ValueError as error:
            raise InvalidRequest(f"fake.{key}", expected="a number", got=text) from error
    return FakeOptions(**values)  # type: ignore[arg-type]  # each value has its field's type
