"""Notices a server that keeps a call open but sends nothing, not even keep-alives."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from paceline_client._deadline import PROGRESS_TIMEOUT_S

CHECK_INTERVAL_S = 30.0
# Later than the server's own limit, whose error says more.
MAX_SILENCE_S = PROGRESS_TIMEOUT_S + CHECK_INTERVAL_S


class Timer(Protocol):
    def cancel(self) -> None: ...


CallLater = Callable[[float, Callable[[], None]], Timer]


class Watchdog:
    """Cancels a call once a read has waited for MAX_SILENCE_S.

    The reader sets ``reading_since`` around each read, so that its own pauses do not count.
    """

    def __init__(self, call_later: CallLater, clock: Callable[[], float]) -> None:
        self.reading_since: float | None = None
        self.expired = False
        self._call_later = call_later
        self._clock = clock
        self._timer: Timer | None = None

    def watch(self, call: Any) -> None:
        """Watch a call until it ends, or until ``stop``."""
        # The reference is weak, because gRPC cancels the call of an abandoned stream only when it is collected.
        self._timer = self._call_later(CHECK_INTERVAL_S, partial(self._check, weakref.ref(call)))

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check(self, reference: weakref.ref[Any]) -> None:
        call = reference()
        if call is None or call.done():
            return
        since = self.reading_since
        if since is not None and self._clock() - since >= MAX_SILENCE_S:
            self.expired = True
            call.cancel()
        else:
            self.watch(call)
