"""Whether a draft worker has a processor of its own, and so may draft while the verifier computes."""

from collections.abc import Iterable
from typing import Literal

from paceline.common.types.workers import ComputeResources

AheadMode = Literal["auto", "always", "never"]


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
