"""Records the work that the kernels report (kernels/work_count.h), and schedules it on ideal cores."""

import ctypes
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

ANY_THREAD = -1
_Observer = ctypes.CFUNCTYPE(None, ctypes.c_char_p, *[ctypes.c_long] * 4)


class Work(NamedTuple):
    kernel: str
    owner: int  # a thread, or ANY_THREAD
    values: int
    rows: int


class Cost(NamedTuple):
    """Vector instructions for each value."""

    load: float
    per_row: float

    def of(self, work: Work) -> float:
        return work.values * (self.load + work.rows * self.per_row)


Phase = list[Work]
"""The work between two barriers."""


def record(library: ctypes.CDLL, call: Callable[[], object]) -> list[Phase]:
    """Run one kernel call, and return the work of all its threads."""
    phases: defaultdict[int, Phase] = defaultdict(list)
    barriers_passed: Counter[int] = Counter()  # by thread

    def observe(kernel: bytes, thread: int, owner: int, values: int, rows: int) -> None:
        if kernel == b"barrier":
            barriers_passed[thread] += 1
        else:
            phases[barriers_passed[thread]].append(Work(kernel.decode(), owner, values, rows))

    observer = _Observer(observe)
    library.paceline_observe_work(observer)
    try:
        call()
    finally:
        library.paceline_observe_work(None)
    return list(phases.values())


def duration(phases: Iterable[Phase], threads: int, costs: Mapping[str, Cost]) -> float:
    """Add up the instructions of each phase's busiest thread. Kernels without a cost are left out."""
    total = 0.0
    for phase in phases:
        loads = [0.0] * threads
        # The order of arrival is chance. Sorted, owned work comes first, and then the other tasks from the largest.
        pieces = [(work.owner, costs[work.kernel].of(work)) for work in phase if work.kernel in costs]
        for owner, cost in sorted(pieces, reverse=True):
            loads[loads.index(min(loads)) if owner == ANY_THREAD else owner] += cost
        total += max(loads)
    return total
