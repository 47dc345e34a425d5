"""Keeps a wait for the Hugging Face hub from being silent. Its library draws progress bars only on a terminal."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from paceline.engine.kv_cache.capacity import format_bytes

_MAX_SILENCE_S = 4.0


class HubProgress:
    """Passes progress lines on. While it is entered, a thread repeats the last one after each silence."""

    def __init__(self, report: Callable[[str], None], max_silence_s: float = _MAX_SILENCE_S) -> None:
        self._report = report
        self._max_silence_s = max_silence_s
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._repeat, name="hub-progress", daemon=True)
        self._begin("waiting for the Hugging Face hub")

    def __enter__(self) -> HubProgress:
        self._thread.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stopped.set()
        self._thread.join()

    def __call__(self, line: str) -> None:
        self._begin(line)
        self._report(line)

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

        return CountingBar

    def _begin(self, activity: str) -> None:
        self._activity = activity
        self._num_bytes = 0
        self._start_s = self._last_output_s = time.monotonic()

    def _advance(self, num_bytes: int, *, was_drawn: bool) -> None:
        self._num_bytes = max(self._num_bytes, num_bytes)  # one bar counts bytes received, and another bytes written
        if was_drawn:
            self._last_output_s = time.monotonic()

    def _repeat(self) -> None:
        while not self._stopped.wait(self._last_output_s + self._max_silence_s - time.monotonic()):
            now = time.monotonic()
            if now - self._last_output_s >= self._max_silence_s:
                self._last_output_s = now
                amount = f": {format_bytes(self._num_bytes)}" if self._num_bytes else ""
                self._report(f"still {self._activity}{amount} after {now - self._start_s:.0f} s")
