"""Measures how far quantising at load time moves a model's next-token distributions."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer
from torch import Tensor

from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine.layers.attention import use_attention
from paceline.engine.probe import ShapeProbe
from paceline.text.codec import TOKENIZER_FILE

_TEXT = (
    "A river carries sand from the mountains to the sea. Where the water slows down, the sand settles and forms a "
    "delta. Farmers have lived on deltas for thousands of years, because the soil there is rich and the land is flat. "
    "In Python, the sum of 12 and 30 is printed with print(12 + 30)."
)
_TOP_TOKENS = 256  # the divergence treats all less likely tokens as one


@dataclass(frozen=True, slots=True)
class Quality:
    kl_divergence: float  # the mean, in nats
    top_token_agreement: float
    positions: int

    def __str__(self) -> str:
        agreement = f"same top token at {self.top_token_agreement:.0%} of {self.positions} positions"
        return f"mean KL divergence {self.kl_divergence:.2g}, {agreement}"


def sample_text(folder: Path) -> list[int]:
    """Tokenize a short text with a folder's tokenizer, if it has a usable one."""
    with suppress(Exception):  # a missing or corrupt tokenizer is reported later, by name
        return list(Tokenizer.from_file(str(folder / TOKENIZER_FILE)).encode(_TEXT).ids)
    return []


class Distributions:
    """The predictions of a whole, unmodified model after each of ``tokens``, int64 [N]."""

    @torch.inference_mode()
    def __init__(self, model: Any, tokens: Tensor) -> None:
        with use_attention(ShapeProbe()):  # our own definition has no attention of its own
            logits = model(input_ids=tokens[None], use_cache=False).logits[0]
        self.tokens = tokens
        self._top_tokens = logits.topk(min(_TOP_TOKENS, logits.shape[1])).indices
        self._expected = self._probabilities(logits)

    def quality(self, logits: Tensor) -> Quality:
        """Compare the logits [N, V] of a quantised model. Raises InvalidRequest if they are not finite."""
        logits = logits.cpu()
        if not bool(logits.isfinite().all()):
            hint = "use more bits, or leave the weights unquantised"
            expected = "finite logits after quantisation"
            raise InvalidRequest("weights", expected=expected, got=Described("NaN or infinity"), hint=hint)
        divergence = float((self._expected * (self._expected / self._probabilities(logits)).log()).sum(1).mean())
        agreement = logits.gather(1, self._top_tokens[:, :1]) == logits.amax(1, keepdim=True)
        return Quality(max(0.0, divergence), float(agreement.float().mean()), len(logits))

    def _probabilities(self, logits: Tensor) -> Tensor:
        top = torch.stack([row.double().softmax(0)[ids] for row, ids in zip(logits, self._top_tokens, strict=True)])
        return torch.cat([top, 1 - top.sum(1, keepdim=True)], 1).clamp_(min=1e-12)
