"""The progress of ``paceline adapt``."""

from typing import Self

from rich.progress import BarColumn, TaskProgressColumn, TextColumn

from paceline.common.terminal.table import printable
from paceline.training.progress import ProgressBar

_LOG_INTERVAL_S = 15.0


class AdaptProgress(ProgressBar):
    def __init__(self) -> None:
        columns = (BarColumn(30), TaskProgressColumn(), TextColumn("{task.fields[status]}"))
        super().__init__(*columns, total=1.0, log_interval_s=_LOG_INTERVAL_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def show(self, share_done: float, status: str) -> None:
        self._bar.start()  # not earlier, when it would draw over the bar of a download
        self.update(share_done, status, lambda: f"{min(1.0, share_done):4.0%} {status}")

    def log(self, line: str) -> None:
        super().log(printable(line))
