"""Progress lines on standard error. A live bar would need a thread, which disturbs timings on a small machine."""

import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

Step = Callable[[], None]
LINE_INTERVAL_S = 10.0
_STARTED_AT = time.monotonic()


def elapsed_minutes() -> float:
    return (time.monotonic() - _STARTED_AT) / 60


def log_elapsed(line: str) -> None:
    """Print a line with the minutes since the run started."""
    print(f"  [{elapsed_minutes():.1f} min] {line}", file=sys.stderr, flush=True)


@contextmanager
def progress(label: str, total: int, clock: Callable[[], float] = time.monotonic) -> Iterator[Step]:
    """Report progress at most every ``LINE_INTERVAL_S``. Call the yielded function after each of ``total`` items."""
    num_done = 0
    last_line_at = clock()

    def step() -> None:
        nonlocal num_done, last_line_at
        num_done += 1
        if clock() - last_line_at >= LINE_INTERVAL_S:
            last_line_at = clock()
            print(f"{label}: {num_done} of {total}", file=sys.stderr, flush=True)

    yield step


def track[T](items: Collection[T], label: str) -> Iterator[T]:
    """Iterate over ``items`` and report progress."""
    with progress(label, len(items)) as step:
        for item in items:
            yield item
            step()
