"""Per-key limits on requests and tokens per minute: two token buckets, each holding one minute's allowance.

A request's cost is known only afterwards, so it is admitted while any tokens remain. Its prompt is charged once it is
tokenised and its output when it ends, and a debt must be waited off. Each router replica counts separately,
unless it has a ``RateStore`` that responds.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from paceline.common.types.errors import Overloaded

MINUTE_S = 60.0
MAX_UNPROVEN_RESUMES = 1024  # per minute; finding that a resume has no receipt takes work that no limit counts
HEADERS = tuple(
    f"x-ratelimit-{kind}-{unit}" for unit in ("requests", "tokens") for kind in ("limit", "remaining", "reset")
)


class Charge(NamedTuple):
    unit: str
    limit: int
    amount: float
    known: float  # the earlier usage, for a store that does not have the bucket


class RateStore(Protocol):
    """Buckets that routers share, by the digest of their API key."""

    async def add(self, digest: str, charges: Sequence[Charge]) -> list[float] | None:
        """Return each bucket's usage after its charge, or None if the store is unavailable."""

    def sync_soon(self, digest: str, rate: RateLimit) -> None:
        """Call ``rate.sync`` in the background."""


@dataclass(slots=True)
class _Bucket:
    limit: int  # per minute
    used: float = 0.0
    updated_at: float = -math.inf
    unsent: float = 0.0  # charged here, and not yet sent to the store
    in_flight: float = 0.0  # sent, and not yet confirmed
    undelivered: float = 0.0  # sent during an outage; repeated unless it has been waited off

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
    _store: RateStore | None = field(default=None, init=False, compare=False)
    key_digest: str = field(default="", init=False, compare=False, repr=False)
    _unproven_resumes: _Bucket = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        self._buckets = {}
        self._unproven_resumes = _Bucket(MAX_UNPROVEN_RESUMES)
        self.set_limits(self.requests_per_minute, self.tokens_per_minute)

    def set_limits(self, requests_per_minute: int | None, tokens_per_minute: int | None) -> None:
        """Change the limits and keep the usage."""
        self.requests_per_minute, self.tokens_per_minute = requests_per_minute, tokens_per_minute
        for unit, limit in (("requests", requests_per_minute), ("tokens", tokens_per_minute)):
            if limit:
                bucket = self._buckets.setdefault(unit, _Bucket(limit))
                bucket.refill(self.clock())
                if limit < bucket.limit:  # what was within the old limit must not become a long debt
                    bucket.used = min(bucket.used, limit * max(1.0, bucket.used / bucket.limit))
                bucket.limit = limit
            else:
                self._buckets.pop(unit, None)

    def share(self, store: RateStore | None, digest: str) -> None:
        self._store, self.key_digest = store, digest

    @property
    def is_limited(self) -> bool:
        return bool(self._buckets)

    def begin_resume_check(self) -> bool:
        """Return whether a resume that is over the limit may have its receipt checked."""
        if self._unproven_resumes.refill(self.clock()) < 1:
            return False
        self._unproven_resumes.used += 1
        return True

    def pass_resume_check(self) -> None:
        self._unproven_resumes.used = max(0.0, self._unproven_resumes.used - 1)

    async def acquire(self) -> None:
        """As ``admit``, but with the usage on all routers. A key that is known to be over its limit costs no I/O."""
        self.admit()
        if usage := await self.sync():
            try:
                self._raise_if_empty({unit: used - (unit == "requests") for unit, used in usage.items()})
            except Overloaded:
                self._count(-1, "requests")
                await self.sync()
                raise

    def admit(self) -> None:
        """Count a request, or raise Overloaded without counting it if the key has to wait."""
        now = self.clock()
        self._raise_if_empty({unit: bucket.limit - bucket.refill(now) for unit, bucket in self._buckets.items()})
        self._count(1, "requests")

    def charge(self, amount: int, unit: str = "tokens") -> None:
        """A negative amount is a refund."""
        self._count(amount, unit)
        if self._store is not None and unit in self._buckets:
            self._store.sync_soon(self.key_digest, self)

    async def sync(self) -> dict[str, float]:
        """Send the charges to the store. Adopt and return its usage by unit, which is empty if there is no reply."""
        if self._store is None or not self._buckets:
            return {}
        buckets, charges = dict(self._buckets), []
        for unit, bucket in buckets.items():
            bucket.refill(self.clock())
            amount = bucket.unsent + min(bucket.undelivered, max(0.0, bucket.used - bucket.unsent))
            bucket.unsent = bucket.undelivered = 0.0
            bucket.in_flight += amount
            charges.append(Charge(unit, bucket.limit, amount, max(0.0, bucket.used - bucket.in_flight)))
        try:
            totals = await self._store.add(self.key_digest, charges)
        finally:
            for charge in charges:
                buckets[charge.unit].in_flight -= charge.amount
        if totals is None:
            for charge in charges:
                buckets[charge.unit].undelivered += charge.amount
            return {}
        usage = dict(zip(buckets, totals, strict=True))
        for unit, bucket in buckets.items():
            # Requests beyond the limit were refused, and their routers are about to refund them.
            used = min(usage[unit], bucket.limit) if unit == "requests" else usage[unit]
            bucket.used, bucket.updated_at = used + bucket.unsent, self.clock()
        return usage

    def _count(self, amount: int, unit: str) -> None:
        if (bucket := self._buckets.get(unit)) is not None:
            bucket.refill(self.clock())
            bucket.used = max(0.0, bucket.used + amount)
            bucket.unsent += amount

    def _raise_if_empty(self, usage: dict[str, float]) -> None:
        waits = (
            ((usage.get(unit, 0.0) + 1 - bucket.limit) * MINUTE_S / bucket.limit, unit)
            for unit, bucket in self._buckets.items()
        )
        wait_s, unit = max(waits, default=(0.0, ""))
        if wait_s > 0:
            message = f"this API key has reached its rate limit of {self._buckets[unit].limit} {unit} per minute"
            raise Overloaded(message, retry_after_s=math.ceil(1e3 * wait_s) / 1e3)

    def headers(self) -> dict[str, str]:
        """Return OpenAI's rate limit headers, which its clients and gateways read, for the limits that are set."""
        now, headers = self.clock(), {}
        for unit, bucket in self._buckets.items():
            headers[f"x-ratelimit-limit-{unit}"] = str(bucket.limit)
            headers[f"x-ratelimit-remaining-{unit}"] = str(max(0, int(bucket.refill(now))))
            headers[f"x-ratelimit-reset-{unit}"] = f"{math.ceil(bucket.seconds_until(bucket.limit, now))}s"
        return headers
