"""A key's requests and tokens a minute: two token buckets, each holding a minute's worth.

What an answer takes is known only afterwards. So a request is let in while any tokens are left, its prompt is charged
once it is counted and its answer when it ends, and a debt is waited off. Each router replica counts for itself.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from paceline.types.errors import Overloaded

MINUTE_S = 60.0
HEADERS = tuple(
    f"x-ratelimit-{what}-{unit}" for unit in ("requests", "tokens") for what in ("limit", "remaining", "reset")
)
"""OpenAI's, which its clients and gateways read."""


@dataclass(slots=True)
class _Bucket:
    limit: int  # a minute
    used: float = 0.0
    at: float = -math.inf

    def left(self, now: float) -> float:
        self.used, self.at = max(0.0, self.used - (now - self.at) * self.limit / MINUTE_S), now
        return self.limit - self.used

    def until_s(self, left: float, now: float) -> float:
        """Until so much is left."""
        return max(0.0, left - self.left(now)) * MINUTE_S / self.limit


@dataclass(slots=True)
class RateLimit:
    """Of one key; None is no limit. Two are equal if their limits are."""

    requests: int | None = None
    tokens: int | None = None
    clock: Callable[[], float] = field(default=time.monotonic, compare=False)
    _buckets: dict[str, _Bucket] = field(init=False, compare=False)

    def __post_init__(self) -> None:
        limits = {"requests": self.requests, "tokens": self.tokens}
        self._buckets = {unit: _Bucket(limit) for unit, limit in limits.items() if limit}

    def admit(self) -> None:
        """Count a request. Raises Overloaded, and counts nothing, if the key has to wait."""
        now = self.clock()
        wait_s, unit = max(((each.until_s(1, now), unit) for unit, each in self._buckets.items()), default=(0.0, ""))
        if wait_s:
            text = f"this key has used its {self._buckets[unit].limit} {unit} a minute"
            raise Overloaded(text, retry_after_s=math.ceil(1e3 * wait_s) / 1e3)
        self._take("requests", 1)

    def charge(self, tokens: int) -> None:
        """Count tokens, of a prompt or an answer."""
        self._take("tokens", tokens)

    def headers(self) -> dict[str, str]:
        """Those of HEADERS for which there is a limit."""
        now, told = self.clock(), {}
        for unit, bucket in self._buckets.items():
            told[f"x-ratelimit-limit-{unit}"] = str(bucket.limit)
            told[f"x-ratelimit-remaining-{unit}"] = str(max(0, int(bucket.left(now))))
            told[f"x-ratelimit-reset-{unit}"] = f"{math.ceil(bucket.until_s(bucket.limit, now))}s"
        return told

    def _take(self, unit: str, amount: int) -> None:
        if (bucket := self._buckets.get(unit)) is not None:
            bucket.left(self.clock())
            bucket.used += amount
