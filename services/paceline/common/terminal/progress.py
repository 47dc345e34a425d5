"""Progress bars on stderr, shown only on a terminal."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    ProgressColumn,
    TaskProgressColumn,
    TextColumn,
    TimeRemainingColumn,
)

Step = Callable[[], object]
Show = Callable[[str, int, int], object]
"""Takes a description, the amount completed and the total."""


@contextmanager
def count_progress(description: str, total: int) -> Iterator[Step]:
    """Show a bar for ``total`` items, and yield a callback that advances it by one."""
    with _bar(MofNCompleteColumn()) as bar:
        task = bar.add_task(description, total=total)
        yield lambda: bar.advance(task)


@contextmanager
def percent_progress() -> Iterator[Show]:
    """Show a percentage bar, and yield a callback that sets its description and progress."""
    with _bar(TaskProgressColumn()) as bar:
        task = bar.add_task("", total=None)
        yield lambda description, done, total: bar.update(task, description=description, completed=done, total=total)


def _bar(amount: ProgressColumn) -> Progress:
    console = Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), amount, TimeRemainingColumn())
    return Progress(*columns, console=console, transient=True, disable=not console.is_terminal)
