"""Refuses a second router in a cluster that has no ``state_redis``.

Routers that are started separately meet only in the Redis server of their registry or their prefix affinity. The first
one holds a lease there. While that server is down, nothing is refused.
"""

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.client import RedisClient
from paceline.common.runtime.rpc.trust import Trust
from paceline.router.shared_state import former_redis_url, state_required
from paceline.router.tenants.auth import load_keys
from paceline.router.tenants.budgets.redis_store import budget_namespace

LEASE_S = 3.0
RENEW_INTERVAL_S = 0.5
_BUDGET_S = 1.0


@contextmanager
def sole_router(config: RouterConfig, address: str) -> Iterator[None]:
    """Hold the lease in the name of ``address``. Raises InvalidRequest if another router keeps renewing it."""
    lease = _Lease(config, address)
    if holder := asyncio.run(lease.acquire()):
        raise state_required(f"another router of this cluster is running at {holder}")
    released = threading.Event()
    threading.Thread(target=lambda: asyncio.run(lease.renew_until(released)), name="lease", daemon=True).start()
    try:
        yield
    finally:
        released.set()


class _Lease:
    def __init__(self, config: RouterConfig, address: str) -> None:
        self._url = former_redis_url(config)
        self._address = address.encode()
        # Clusters with different tokens are apart, unless they count the same budgets.
        cluster = Trust.of(config).signature(f"sole router {config.registry.name}".encode())[:16]
        if load_keys(config).tenants_with_budgets:
            cluster = budget_namespace(config).encode()
        self._key = b"paceline-sole-router:" + cluster

    async def acquire(self) -> str:
        """Wait for a stopped router's lease to expire. Return the address of one that still holds it, if any."""
        client = self._client()
        try:
            await client.start()
            deadline = time.monotonic() + LEASE_S + RENEW_INTERVAL_S
            while True:
                _, holder = await client.execute([(*self._set_command(), "NX"), ("GET", self._key)])
                if holder in (None, self._address):
                    return ""
                if time.monotonic() > deadline:
                    return str(holder, errors="replace")
                await asyncio.sleep(RENEW_INTERVAL_S)
        finally:
            await client.close()

    async def renew_until(self, released: threading.Event) -> None:
        client = self._client()
        try:
            while not released.is_set():
                await client.execute([self._set_command()])
                await asyncio.sleep(RENEW_INTERVAL_S)
        finally:
            await client.close()

    def _client(self) -> RedisClient:
        return RedisClient(self._url, budget_s=_BUDGET_S, purpose="router lease")

    def _set_command(self) -> tuple[object, ...]:
        return "SET", self._key, self._address, "PX", round(1e3 * LEASE_S)
