"""What the engine passes to vLLM's workers besides vLLM's own data. This module does not import vLLM."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paceline.common.types.draft_tree import find_path

SUPPRESSED_KEY = "paceline_suppressed_tokens"  # in vLLM's additional_config
HEAD_DEPTH_KEY = "paceline_head_depth"  # likewise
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
    """Packed paths that follow a text of ``position`` tokens. By the time their step runs, the text may have grown."""

    position: int = 0
    paths: bytes = b""
    max_drafts: int = 0
    num_head_drafts: int = 0  # of vLLM's own speculator, which are verified if no path continues the text
    min_drafts: int = 1  # the rest of a path is left unused if it is shorter
    num_lookup_drafts: int = 0  # that may continue the head's

    def after(self, text: Sequence[int], vocab_size: int) -> tuple[int, tuple[int, ...]]:
        """Return the index in the paths and the tokens of the drafts that ``tree_search`` chooses on the device."""
        start, end = find_path(self.paths, text[self.position :])
        tokens = memoryview(self.paths).cast("I")[start : min(end, start + self.max_drafts)]
        drafts = tuple(takewhile(vocab_size.__gt__, tokens))
        return start, drafts if len(drafts) >= self.min_drafts else ()


NO_DRAFT = PlacedDraft()


class StepDrafts(dict[str, list[int]]):
    """Takes the place of vLLM's scheduled draft tokens, of which its workers read only the number."""

    def __init__(
        self,
        fillers: dict[str, list[int]],
        placed: dict[str, PlacedDraft],
        to_report: Sequence[str] = (),
        longest_text: int = 0,
    ) -> None:
        super().__init__(fillers)
        self.placed = placed
        self.to_report = to_report  # the requests whose masks need the drafts that the device has chosen
        self.longest_text = longest_text  # of the requests that have rows for a lookup after their head's drafts

    def to_inject(self) -> list[str]:
        """Return the requests whose rows are not simply the drafts that a head has left on the device."""
        return [
            name
            for name, fillers in self.items()
            if (draft := self.placed.get(name, NO_DRAFT)).paths or draft.num_head_drafts < len(fillers)
        ]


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
