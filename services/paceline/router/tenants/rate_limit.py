"""Per-key limits on requests and tokens per minute: two token buckets, each holding one minute's allowance.

A request's cost is known only afterwards, so it is admitted while any tokens remain. Its prompt is charged once it is
tokenised and its output when it ends, and a debt must be waited off. Each router replica counts separately.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from paceline.types.errors import Overloaded

MINUTE_S = 60.0
HEADERS = tuple(
    f"x-ratelimit-{kind}-{unit}" for unit in ("requests", "tokens") for kind in ("limit", "remaining", "reset")
)


@dataclass(slots=True)
class _Bucket:
    limit: int  # per minute
    used: float = 0.0
    updated_at: float = -math.inf

    def refill(self, now: float) -> float:
        """Bring the bucket up to date and return the remaining allowance."""
        self.used = max(0.0, self.used - (now - self.updated_at) * self.limit / MINUTE_S)
        self.updated_at = now
        return self.limit - self.used

    def seconds_until(self, allowance: float, now: float) -> float:
        return max(0.0, allowance - self.refill(now)) * MINUTE_S / self.limit


@dataclass(slots=True)
class RateLimit:
    """One API key's limits; None means unlimited. Equality compares only the limits."""

    requests_per_minute: int | None = None
    tokens_per_minute: int | None = None
    clock: Callable[[], float] = field(default=time.monotonic, compare=False)
    _buckets: dict[str, _Bucket] = field(init=False, compare=False)

    def __post_init__(self) -> None:
        limits = {"requests": self.requests_per_minute, "tokens": self.tokens_per_minute}
        self._buckets = {unit: _Bucket(limit) for unit, limit in limits.items() if limit}

    async def acquire(self) -> None:
        """Count a client's request, or raise Overloaded."""
        self.admit()

    def admit(self) -> None:
        """Count a request, or raise Overloaded without counting it if the key has to wait."""
        now = self.clock()
        waits = ((bucket.seconds_until(1, now), unit) for unit, bucket in self._buckets.items())
        wait_s, unit = max(waits, default=(0.0, ""))
        if wait_s:
            message = f"this API key has reached its rate limit of {self._buckets[unit].limit} {unit} per minute"
            raise Overloaded(message, retry_after_s=math.ceil(1e3 * wait_s) / 1e3)
        self.charge(1, "requests")

    def charge(self, amount: int, unit: str = "tokens") -> None:
        if (bucket := self._buckets.get(unit)) is not None:
            bucket.refill(self.clock())
            bucket.used += amount

    def headers(self) -> dict[str, str]:
        """Return OpenAI's rate limit headers, which its clients and gateways read, for the limits that are set."""
        now, headers = self.clock(), {}
        for unit, bucket in self._buckets.items():
            headers[f"x-ratelimit-limit-{unit}"] = str(bucket.limit)
            headers[f"x-ratelimit-remaining-{unit}"] = str(max(0, int(bucket.refill(now))))
            headers[f"x-ratelimit-reset-{unit}"] = f"{math.ceil(bucket.seconds_until(bucket.limit, now))}s"
        return headers
