"""Progress of training and capture on standard error: a bar on a terminal, and periodic lines elsewhere."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Self

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    ProgressColumn,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)

if TYPE_CHECKING:
    from paceline.training.trainer import TrainingReport

LOG_INTERVAL_S = 30.0
_STATUS_COLUMN = TextColumn("{task.fields[status]}")
_EMA_DECAY = 0.97


class ProgressBar:
    def __init__(
        self,
        *columns: ProgressColumn,
        total: float,
        completed: float = 0,
        quiet: bool = False,
        log_interval_s: float = LOG_INTERVAL_S,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._console = Console(stderr=True, quiet=quiet)
        self._is_terminal = self._console.is_terminal and not quiet
        self._bar = Progress(*columns, console=self._console, disable=not self._is_terminal, speed_estimate_period=120)
        self._task = self._bar.add_task("", total=total, status="")
        self._bar.update(self._task, completed=completed)
        self._clock = clock
        self._log_interval_s = log_interval_s
        self._logged_at = clock()

    def stop(self) -> None:
        self._bar.stop()

    def update(self, completed: float, status: str, log_line: Callable[[], str]) -> None:
        """Show ``status`` beside the bar. Without a terminal, print ``log_line()`` if a line is due."""
        if self._is_terminal:
            self._bar.update(self._task, completed=completed, status=status)
        elif self._clock() - self._logged_at > self._log_interval_s:
            self._logged_at = self._clock()
            self.log(log_line())

    def log(self, line: str) -> None:
        """Print a line above the bar."""
        self._console.print(line, highlight=False, soft_wrap=True, markup=False, emoji=False)


class TrainingProgress(ProgressBar):
    """Shows smoothed loss and acceptance by position, throughput and remaining time."""

    def __init__(self, *, quiet: bool = False, log_interval_s: float = LOG_INTERVAL_S) -> None:
        columns = (BarColumn(30), TextColumn("{task.percentage:.0f} %"), TimeElapsedColumn(), _STATUS_COLUMN)
        super().__init__(*columns, total=1.0, quiet=quiet, log_interval_s=log_interval_s)
        self._averages: list[float] = []  # the loss, then the accuracy at each draft position
        self._num_tokens = 0
        self._started_at = time.monotonic()

    def step(self, report: TrainingReport) -> None:
        values = [report.loss, *report.accuracy]
        if self._averages:
            pairs = zip(self._averages, values, strict=True)
            self._averages = [_EMA_DECAY * old + (1 - _EMA_DECAY) * new for old, new in pairs]
            self._num_tokens += report.num_tokens
        else:
            self._averages = values
            self._started_at = time.monotonic()
            self._bar.start()
        loss, *accuracy = self._averages
        tokens_per_s = self._num_tokens / max(time.monotonic() - self._started_at, 1e-9)
        rates = " ".join(f"{rate:.2f}" for rate in accuracy)
        left = time.strftime("%H:%M:%S", time.gmtime(min(report.remaining_s, 86399)))
        status = f"step {report.step}  loss {loss:.3f}  acceptance {rates}  {tokens_per_s:,.0f} tokens/s  {left} left"
        self.update(report.progress, status, lambda: f"{report.progress:6.1%} {status}")


class CaptureProgress(ProgressBar):
    """Counts the completed items and the tokens of one capture phase."""

    def __init__(self, label: str, total: int, *, completed: int = 0, log_interval_s: float = LOG_INTERVAL_S) -> None:
        columns = (TextColumn(label), BarColumn(), MofNCompleteColumn(), _STATUS_COLUMN, TimeRemainingColumn())
        super().__init__(*columns, total=total, completed=completed, log_interval_s=log_interval_s)
        self._label = label
        self._total = total
        self._completed = self._completed_at_start = completed
        self._num_tokens = 0
        self._started_at = time.monotonic()

    def __enter__(self) -> Self:
        self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self.log(self._log_line())

    def advance(self, num_items: int, num_tokens: int) -> None:
        self._completed += num_items
        self._num_tokens += num_tokens
        self.update(self._completed, self._throughput(), self._log_line)

    def _throughput(self) -> str:
        return f"{self._num_tokens / max(1e-9, time.monotonic() - self._started_at):,.0f} tokens/s"

    def _log_line(self) -> str:
        line = f"{self._label}: {self._completed} of {self._total}, {self._num_tokens:,} tokens at {self._throughput()}"
        if self._completed_at_start < self._completed < self._total:
            item_s = (time.monotonic() - self._started_at) / (self._completed - self._completed_at_start)
            line += f", {item_s * (self._total - self._completed) / 60:.1f} min left"
        return line
