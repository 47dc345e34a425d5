"""What the engine passes to vLLM's workers besides vLLM's own data. This module does not import vLLM."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

OPTIONS_KEY = "paceline"  # in the extra_args of vLLM's SamplingParams


class SamplerOptions(NamedTuple):
    """The options of a request that Paceline's logits processor samples for. vLLM sees it as a greedy request."""

    temperature: float
    top_k: int
    top_p: float
    min_p: float
    seed: int
    choice: int


class PlacedDraft(NamedTuple):
    """Drafts that follow a text of ``position`` tokens. By the time their step runs, the text may have grown."""

    position: int
    tokens: tuple[int, ...]
    num_head_drafts: int = 0  # of vLLM's own speculator, which are verified if these do not fit

    def fits(self, text_len: int, last_token: int) -> bool:
        """The workers make the same decision on the device."""
        offset = text_len - self.position
        return offset < len(self.tokens) and (not offset or self.tokens[offset - 1] == last_token)


class StepDrafts(dict[str, list[int]]):
    """Takes the place of vLLM's scheduled draft tokens, of which its workers read only the number."""

    def __init__(self, fillers: dict[str, list[int]], placed: dict[str, PlacedDraft]) -> None:
        super().__init__(fillers)
        self.placed = placed


class RowMask(NamedTuple):
    """The tokens that one row of logits may not sample."""

    forbidden: tuple[int, ...]
    allowed_bits: NDArray[np.uint8] | None  # a grammar's allowed tokens, packed in little bit order

    def allows(self, token: int) -> bool:
        in_grammar = self.allowed_bits is None or bool(self.allowed_bits[token >> 3] >> (token & 7) & 1)
        return in_grammar and token not in self.forbidden


@dataclass(frozen=True, slots=True)
class StepMasks:
    """Takes the place of vLLM's GrammarOutput, whose masks would also change the reported logprobs."""

    by_request: dict[str, list[RowMask]]  # by vLLM's request id, for the request's leading rows
