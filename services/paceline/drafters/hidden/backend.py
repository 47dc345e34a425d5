"""The interface between a hidden-state drafter's session handling and its network.

Shapes use S for sessions, K for draft tokens, H for the hidden size and Vd for the draft vocabulary size.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from paceline.engine.sampling.sampler import Row

Span = tuple[str, int, int]  # a session, and the start and end of a range of its positions


@dataclass(frozen=True, slots=True)
class ContextFeatures:
    session_id: str
    start: int
    features: Tensor  # [N, H], projected, on the CPU
    tokens: Sequence[int] = ()  # all known tokens of the session; only EAGLE-3 and MTP read them


@dataclass(frozen=True, slots=True)
class BlockRequest:
    """A draft request. The anchor is the last committed token, and its position equals the context's length."""

    session_id: str
    anchor: int
    position: int
    tokens: Sequence[int] = ()  # the session's tokens, at least up to the anchor; only EAGLE-3 and MTP read them
    next_row: Callable[[], Row] | None = None  # how the next draft token will be sampled


def next_rows(requests: Sequence[BlockRequest]) -> list[Row]:
    """Return how each request samples its next token, or an empty list if that is unknown for any of them."""
    rows = [request.next_row() for request in requests if request.next_row is not None]
    return rows if len(rows) == len(requests) else []


class DrafterSizes(Protocol):
    @property
    def drafter(self) -> str: ...
    @property
    def hidden_size(self) -> int: ...
    @property
    def vocab_size(self) -> int: ...
    @property
    def draft_tokens(self) -> int: ...
    @property
    def block_size(self) -> int:
        """The KV cache positions that drafting needs beyond the context."""


class DrafterNetwork(Protocol):
    """What session handling needs to know of a network."""

    @property
    def config(self) -> DrafterSizes: ...
    @property
    def dtype(self) -> torch.dtype: ...
    @property
    def target_ids(self) -> Tensor:
        """The draft vocabulary, on the weights' device."""


class DraftSteps(Protocol):
    """A batch of drafts in progress, generated left to right."""

    @property
    def steps(self) -> int:
        """The maximum number of draft tokens, K."""

    def logits(self, step: int, previous: Tensor, active: Sequence[int]) -> Tensor:
        """Return the next token's logits, [len(active), Vd].

        Args:
            step: 0 … K - 1, in order.
            previous: the preceding token of each active session, as target ids.
            active: ascending session indices. A session that drops out never returns.
        """

    def confidence(self, previous: Tensor, /) -> Tensor | None:
        """Estimate each draft token's conditional acceptance probability from its preceding token, both [steps, S]."""


class DrafterBackend(Protocol):
    """A drafter's network together with the KV cache of its sessions' contexts."""

    @property
    def dtype(self) -> torch.dtype: ...

    @property
    def min_context_len(self) -> int:
        """The shortest context that allows drafting."""

    def reserve(self, session_id: str, positions: int) -> bool:
        """Reserve positions for the context and one block. Returns False if the cache is full."""

    def free(self, session_id: str) -> None:
        """Drop a session's context. Unknown sessions are ignored."""

    def append(self, chunks: Sequence[ContextFeatures], /) -> None:
        """Extend contexts. Each session appears once, and must be reserved that far."""

    def begin(self, requests: Sequence[BlockRequest], /) -> DraftSteps:
        """Start drafting. Each session must have ``min_context_len`` positions, and a block reserved after them."""
