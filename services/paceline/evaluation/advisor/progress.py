"""Reports a run's phases and caveats, and adds up where its time goes."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from paceline.common.runtime.programs.process import WARNING
from paceline.common.terminal.progress import Show


class RunProgress:
    """``log`` prints a line, and ``show`` updates a progress bar."""

    def __init__(self, log: Callable[[str], None], show: Show) -> None:
        self.log = log
        self._show = show
        self.seconds: dict[str, float] = defaultdict(float)
        self.notes: list[str] = []

    @contextmanager
    def phase(self, name: str, description: str) -> Iterator[Callable[[int, int], object]]:
        """Count the block's time under ``name``, and yield a callback that takes the work done and the total."""
        self.log(description)
        self._show(description, 0, 1)
        started_s = time.monotonic()
        yield lambda done, total: self._show(description, done, total)
        self.seconds[name] += time.monotonic() - started_s

    def note(self, text: str) -> None:
        """Print a caveat now, and repeat it in the report."""
        if text not in self.notes:
            self.notes.append(text)
            self.log(f"note: {text}")

    def on_loader_line(self, line: str) -> None:
        """Pass on an engine's downloads and warnings, but not its details."""
        if line.startswith(WARNING) and "--engine vllm" not in line:  # scoring on a GPU need not be fast
            self.note(line.removeprefix(WARNING))
        elif line.startswith(("download", "convert", "waiting")):
            self.log(line)
