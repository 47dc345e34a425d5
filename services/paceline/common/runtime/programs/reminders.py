"""Keeps a long start from falling silent."""

import threading
import time
from collections.abc import Callable
from typing import ClassVar, Self

MAX_SILENCE_S = 3.5  # well below 5 s, since a busy machine delays the thread
_POLLS_PER_SILENCE = 10


class Reminders:
    """Passes progress lines to ``report``. Within ``with``, a thread adds one whenever none has come for a while.

    If several are entered, only the innermost does so, since it knows best what is going on.

    Args:
        activity: what is going on, as in "loading the model".
    """

    _entered: ClassVar[list[Reminders]] = []

    def __init__(self, report: Callable[[str], None], activity: str, max_silence_s: float = MAX_SILENCE_S) -> None:
        self._report = report
        self._max_silence_s = max_silence_s
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._remind, name="reminders", daemon=True)
        self._last_output_s = time.monotonic()
        self.begin(activity)

    def __enter__(self) -> Self:
        self._entered.append(self)
        self._thread.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._entered.remove(self)
        self._stopped.set()
        self._thread.join(self._max_silence_s)

    def __call__(self, line: str) -> None:
        self.postpone()
        self._report(line)

    def begin(self, activity: str, *, since_s: float | None = None) -> None:
        self._activity = activity
        self._start_s = time.monotonic() if since_s is None else since_s

    def postpone(self) -> None:
        """Note that the user has just seen some output."""
        self._last_output_s = time.monotonic()

    def describe_activity(self) -> str:
        return self._activity

    def _remind(self) -> None:
        while not self._stopped.wait(self._max_silence_s / _POLLS_PER_SILENCE):
            now = time.monotonic()
            if now - self._last_output_s >= self._max_silence_s and self._entered[-1:] == [self]:
                self.postpone()
                self._report(f"still {self.describe_activity()} after {now - self._start_s:.0f} s")
