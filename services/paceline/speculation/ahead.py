"""The caller's side of drafting ahead: whether to ask for it, and the candidates that it yields."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Literal

from paceline.types.facts import AheadOutcome
from paceline.types.messages import Candidate, Candidates, Fence
from paceline.types.workers import ComputeResources

AheadMode = Literal["auto", "always", "never"]

MAX_AHEAD_BATCH = 64  # a draft worker has no time to create branches for more sessions within a step


def may_draft_ahead(
    mode: AheadMode,
    verifier: ComputeResources | None,
    draft: ComputeResources | None,
    workers: Iterable[ComputeResources | None],
) -> bool:
    """Return whether a draft worker may compute during a verifier's steps. ``workers`` are all, including these two.

    With ``auto`` it may unless they share a GPU, or CPU cores that have more compute threads than cores. A worker that
    does not report its resources is assumed to compete.
    """
    if mode != "auto" or verifier is None or draft is None:
        return mode == "always"
    if verifier.host != draft.host:
        return True
    if verifier.gpus & draft.gpus:
        return False
    if not verifier.cpus & draft.cpus:
        return True
    cpus = verifier.cpus | draft.cpus
    neighbours = [worker for worker in workers if worker and worker.host == verifier.host and worker.cpus & cpus]
    return sum(worker.threads for worker in neighbours) <= len(cpus.union(*(worker.cpus for worker in neighbours)))


class ExpectedCandidates:
    """The candidates for a session's next round. A worker sends them at most once, for the latest task."""

    __slots__ = ("_candidates", "_fence")

    def __init__(self) -> None:
        self._fence: Fence | None = None
        self._candidates: Candidates | None = None

    def expect(self, fence: Fence) -> None:
        self._fence, self._candidates = fence, None

    def receive(self, fence: Fence, candidates: Candidates) -> bool:
        """Keep candidates and return True, unless they are for an earlier task."""
        if fence == self._fence:
            self._candidates = candidates
        return fence == self._fence

    def take(self, tokens: Sequence[int]) -> tuple[AheadOutcome | None, Candidate | None]:
        """Return the candidate that continues the committed ``tokens``, if any, and expect no more."""
        fence, candidates = self._fence, self._candidates
        if fence is None:
            return None, None
        self._fence = self._candidates = None
        if candidates is None:
            return AheadOutcome.ABSENT, None
        candidate = candidates.find(tuple(tokens[fence.base_len :]))
        return AheadOutcome.MISS if candidate is None else AheadOutcome.HIT, candidate
