"""Keeps a long start from falling silent."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Self

INTERVAL_S = 3.5  # well below 5 s, since a busy machine delays the thread


class Reminders:
    """Passes progress lines to ``report``. Within ``with``, a thread adds one whenever none has come for a while.

    Args:
        activity: describes what is going on, as in "loading the model".
    """

    def __init__(
        self, report: Callable[[str], None], activity: Callable[[], str], interval_s: float = INTERVAL_S
    ) -> None:
        self._report = report
        self._activity = activity
        self._interval_s = interval_s
        self._started_at = self._reported_at = time.monotonic()
        self._finished = threading.Event()
        self._thread = threading.Thread(target=self._remind, name="reminders", daemon=True)

    def __call__(self, line: str) -> None:
        self._reported_at = time.monotonic()
        self._report(line)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._finished.set()
        self._thread.join(self._interval_s)

    def _remind(self) -> None:
        while not self._finished.wait(self._reported_at + self._interval_s - time.monotonic()):
            if time.monotonic() - self._reported_at >= self._interval_s:
                self(f"still {self._activity()} ({time.monotonic() - self._started_at:.0f} s)")
