"""Rate-limited logging, for messages that clients or peers can trigger arbitrarily often."""

import logging
import time
from collections.abc import Callable
from types import TracebackType

PAUSE_S = 30.0
MAX_PAUSE_S = 3600.0
MAX_TEMPLATES = 1024


class _Backoff:
    """Exponential backoff per message template. One that stays quiet for the maximum pause starts over."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._state: dict[str, tuple[float, float, int]] = {}  # key -> (next due time, pause, omitted)

    def due(self, template: str) -> str | None:
        """Return the suffix that counts suppressed messages if this one should be logged, else None."""
        now = self._clock()
        due_at, pause_s, omitted = self._state.pop(template, (now, 0.0, 0))
        if now < due_at:
            self._state[template] = due_at, pause_s, omitted + 1
            return None
        pause_s = min(2 * pause_s, MAX_PAUSE_S) if pause_s and now - due_at < MAX_PAUSE_S else PAUSE_S
        self._state[template] = now + pause_s, pause_s, 0
        if len(self._state) > MAX_TEMPLATES:
            del self._state[next(iter(self._state))]
        return f" (and {omitted} more like it)" if omitted else ""


class RateLimitedLogger:
    """Logs each message template with backoff and counts the suppressed ones. ``clock`` gives monotonic seconds."""

    def __init__(
        self, log: logging.Logger, clock: Callable[[], float] = time.monotonic, *, level: int = logging.WARNING
    ) -> None:
        self._log = log
        self._level = level
        self._backoff = _Backoff(clock)

    def __call__(self, template: str, *values: object, cause: Exception | None = None) -> None:
        """Log the message unless it is rate-limited.

        Args:
            template: The format string, also the rate-limit key. Use a literal, so that there are few keys.
            cause: An unexpected exception; raises the level to ERROR and adds its traceback.
        """
        suffix = self._backoff.due(template)
        if suffix is not None:
            self._log.log(logging.ERROR if cause else self._level, template + suffix, *values, exc_info=cause)


class ErrorRateLimitFilter(logging.Filter):
    """A handler filter that rate-limits errors by message and origin, including those from libraries.

    Without it, a client that can trigger a bug in Paceline or gRPC could fill the disk with tracebacks.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._backoff = _Backoff(clock)

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.ERROR:
            return True
        _, _, trace = record.exc_info or (None, None, None)
        suffix = self._backoff.due(f"{record.msg} {_origin(trace)}")
        if suffix:
            record.msg = f"{record.msg}{suffix}"
        return suffix is not None


def _origin(trace: TracebackType | None) -> str:
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return f"{trace.tb_frame.f_code.co_filename}:{trace.tb_lineno}" if trace else ""
