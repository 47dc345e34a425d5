"""Keeps a wait for the Hugging Face hub from being silent. Its library draws progress bars only on a terminal."""

import threading
from collections.abc import Callable
from typing import Any

from paceline.common.runtime.programs.reminders import MAX_SILENCE_S, Reminders
from paceline.engine.kv_cache.capacity import format_bytes


class HubProgress(Reminders):
    """Passes progress lines on. While it is entered, a thread repeats the last one after each silence."""

    def __init__(self, report: Callable[[str], None], max_silence_s: float = MAX_SILENCE_S) -> None:
        super().__init__(report, "waiting for the Hugging Face hub", max_silence_s)
        self._num_bytes = 0

    def __call__(self, line: str) -> None:
        self.begin(line)
        self._num_bytes = 0
        super().__call__(line)

    def describe_activity(self) -> str:
        amount = f": {format_bytes(self._num_bytes)}" if self._num_bytes else ""
        return super().describe_activity() + amount

    def bar_class(self) -> Any:
        """Return a ``tqdm_class`` for the hub's library that counts bytes, even if its bars are hidden."""
        from huggingface_hub.utils.tqdm import tqdm  # noqa: PLC0415  # slow to import

        advance = self._advance

        class CountingBar(tqdm):
            def __init__(self, *arguments: Any, **options: Any) -> None:
                self._counts_bytes = options.get("unit") == "B"
                self._num_bytes = 0
                options.setdefault("disable", None)  # hidden unless on a terminal
                super().__init__(*arguments, **options)  # type: ignore[no-untyped-call]

            def update(self, n: float | None = 1) -> None:
                was_drawn = super().update(n)
                if self._counts_bytes:
                    self._num_bytes += int(n or 0)
                    advance(self._num_bytes, was_drawn=bool(was_drawn))

        CountingBar.set_lock(threading.RLock())  # the default lock starts a process that tracks its semaphore
        return CountingBar

    def _advance(self, num_bytes: int, *, was_drawn: bool) -> None:
        self._num_bytes = max(self._num_bytes, num_bytes)  # one bar counts bytes received, and another bytes written
        if was_drawn:
            self.postpone()
