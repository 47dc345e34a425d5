"""Rate limit buckets in Redis, shared by all routers of a cluster.

A bucket is stored as the time at which it is full again, as in the generic cell rate algorithm. A charge raises that
time to the present and adds its cost. Both steps are atomic and routers may interleave them, so no script is needed.
"""

import asyncio
import math
import time
from collections.abc import Callable, Sequence

from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.client import Command
from paceline.common.runtime.rpc.trust import Trust
from paceline.router.state_server import state_client
from paceline.router.tenants.rate_limit import MINUTE_S, Charge, RateLimit

FLUSH_INTERVAL_S = 0.25
RETENTION_S = 86_400  # a longer debt is still known to the router that charged it
_FLUSH_BATCH = 32


class SharedRates:
    """A ``RateStore`` that belongs to one event loop. ``clock`` returns Unix time."""

    def __init__(self, config: RouterConfig, clock: Callable[[], float] = time.time) -> None:
        self.client = state_client(config, "rate limits", config.rate_limit_timeout_s)
        self._trust = Trust.of(config)
        self._cluster = config.registry.name
        self._clock = clock
        self._unsent: dict[str, RateLimit] = {}  # by the digest of the API key
        self._closed = asyncio.Event()
        self._flusher: asyncio.Task[None] | None = None

    async def start(self) -> None:
        await self.client.start()
        self._flusher = asyncio.create_task(self._flush_periodically())

    async def close(self) -> None:
        self._closed.set()
        if self._flusher is not None:
            await self._flusher
        await self.flush()
        await self.client.close()

    async def add(self, digest: str, charges: Sequence[Charge]) -> list[float] | None:
        # With an HMAC, a reader of Redis cannot test guesses of an API key.
        key = b"paceline-rates:" + self._trust.signature(f"rates {self._cluster} {digest}".encode())[:32]
        now = self._clock()
        commands: list[Command] = []
        for unit, limit, amount, known in charges:
            member, cost_s = f"{unit} {limit}", MINUTE_S / limit
            commands += [
                ("ZADD", key, "NX", now + known * cost_s, member),  # after a loss of data, a new token or a new limit
                ("ZADD", key, "GT", now, member),
                ("ZINCRBY", key, amount * cost_s, member),
            ]
        replies = await self.client.execute([*commands, ("EXPIRE", key, RETENTION_S)])
        if None in replies:
            return None
        now = self._clock()  # another router may have raised the time meanwhile
        full_at = map(float, replies[2::3])
        used = [max(0.0, at - now) * charge.limit / MINUTE_S for at, charge in zip(full_at, charges, strict=True)]
        return used if all(map(math.isfinite, used)) else None

    def sync_soon(self, digest: str, rate: RateLimit) -> None:
        self._unsent[digest] = rate

    async def flush(self) -> None:
        rates, self._unsent = list(self._unsent.values()), {}
        for start in range(0, len(rates), _FLUSH_BATCH):
            await asyncio.gather(*(rate.sync() for rate in rates[start : start + _FLUSH_BATCH]))

    async def _flush_periodically(self) -> None:
        closed = asyncio.create_task(self._closed.wait())
        while not closed.done():
            await self.flush()
            await asyncio.wait([closed], timeout=FLUSH_INTERVAL_S)
