"""The shape of a new drafter. This module does not import torch."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class DrafterShape:
    """The dimensions of a drafter that the target does not determine."""

    drafter: str = "dspark"
    block_size: int = 5
    layers: int = 2
    draft_vocab: int = 12288
    markov_rank: int = 64
