"""Paired timings of one operation at the full size and at a tenth of it."""

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from bench.lib import stats

SIZE_RATIO = 10
MAX_OPERATION_RATIO = 1.5
MAX_RECOVERY_RATIO = 12


class Timings:
    """The durations of one size's operations, by name."""

    def __init__(self) -> None:
        self.seconds = defaultdict[str, list[float]](list)

    @contextmanager
    def measure(self, name: str) -> Iterator[None]:
        started = time.perf_counter()
        yield
        self.seconds[name].append(time.perf_counter() - started)


def in_turns[T](full: T, tenth: T, repeats: int) -> Iterator[T]:
    """Yield A B B A A B …, so that neither drift nor going first favours a size."""
    for repeat in range(repeats):
        yield from stats.alternating(repeat, (full, tenth))


def compare(name: str, full: Timings, tenth: Timings, bar: float | None = MAX_OPERATION_RATIO) -> bool:
    """Print an operation's durations and their ratio. Judge the ratio if it has a bar."""
    large, small = full.seconds[name], tenth.seconds[name]
    print(f"{name}, ms: {stats.millis(large)} at full size, {stats.millis(small)} at a tenth")
    ratio = stats.ratio(large, small)
    if bar is None:
        print(f"{name}, full size / a tenth: {ratio}")
    return bar is None or stats.goal_at_most(f"{name}, full size / a tenth,", ratio, bar)
