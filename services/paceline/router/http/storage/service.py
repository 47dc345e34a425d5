"""Chooses a router's stores, divides them into spaces, and runs the writes that outlive their requests."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.runtime.threads.offload import INLINE_BYTES, offload
from paceline.common.types.errors import Overloaded, Unavailable
from paceline.router.http.storage.memory import MemoryStore
from paceline.router.http.storage.packing import Packed
from paceline.router.http.storage.redis import OUTAGE_WAIT_S, RETRY_PAUSE_S, RedisStore
from paceline.router.http.storage.store import Space, Store
from paceline.router.state_server import state_client

log = logging.getLogger(__name__)

REDIS_BUDGET_S = 2.0  # a conversation may have megabytes of images
RETRY_WINDOW_S = 600.0  # nothing that needs a write is admitted meanwhile, which bounds the number that wait
CLOSE_WAIT_S = 2.0
SWEEP_INTERVAL_S = 60.0
KEY_TTL_S = 86_400
KEYS_BYTES = 64 << 20  # for a tenant's idempotency keys in Redis, or for all tenants' in memory
_ANSWERS_SHARE = 4  # the answers to a tenant's idempotency keys may take this fraction of its limit, in addition


class Storage:
    """It belongs to one event loop."""

    def __init__(self, config: RouterConfig, outage_wait_s: float = OUTAGE_WAIT_S) -> None:
        settings = config.response_store
        self.tenant_bytes = settings.tenant_bytes if settings.memory_bytes else 0
        self.texts: Store  # responses and answers
        self.keys: Store
        if config.state_redis:
            client = state_client(config, "responses", REDIS_BUDGET_S)
            self.texts = self.keys = RedisStore(client, config.registry.name, outage_wait_s)
        else:
            self.tenant_bytes = min(settings.tenant_bytes, settings.memory_bytes)
            full = "the router's memory for {} is full; its operator can {}set router.state_redis"
            remedy = "raise router.response_store.memory_bytes, or "
            self.texts = MemoryStore(settings.memory_bytes, full.format("responses", remedy))
            self.keys = MemoryStore(KEYS_BYTES, full.format("idempotency keys", ""))
        self._config = config
        self._tasks: set[asyncio.Task[Any]] = set()
        self._sweeps: dict[Space, asyncio.Task[None]] = {}

    def keeps_text(self, tenant: str) -> bool:
        return bool(self.tenant_bytes) and self._config.content_of(tenant) != "hashes"

    def responses_of(self, tenant: str) -> Space:
        return Space("responses", tenant, self.tenant_bytes, self._config.response_store.ttl_s)

    def answers_of(self, tenant: str) -> Space:
        return Space("answers", tenant, self.tenant_bytes // _ANSWERS_SHARE, self._config.response_store.ttl_s)

    def keys_of(self, tenant: str) -> Space:
        return Space("idempotency", tenant, KEYS_BYTES, KEY_TTL_S)

    async def write(self, space: Space, packed: Packed, renewed: Collection[bytes] = ()) -> None:
        """Store an entry in ``texts``. For a large one, ask which nodes the store lacks, and send only those."""

        async def send(keys: Collection[bytes]) -> bool:
            nodes = await offload(space.tenant, partial(packed.encode, keys), num_bytes=packed.num_bytes)
            return await self.texts.write(space, packed.name, nodes, renewed)

        # A node that was there may be removed before the write.
        if packed.num_bytes <= INLINE_BYTES or not await send(await self.texts.missing(space, packed.keys)):
            await send(packed.keys)
        self.keep_swept(self.texts, space)

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run work that a client's disconnection must not cancel."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def keep_swept(self, store: Store, space: Space) -> None:
        """Remove the space's entries as they expire, so that text also leaves a store that is idle."""
        if space not in self._sweeps:
            self._sweeps[space] = asyncio.create_task(self._sweep(store, space))

    async def close(self) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_WAIT_S)
        if self._tasks:
            log.warning("stopping without %d writes of responses or idempotency keys", len(self._tasks))
        await cancel_and_wait(*self._tasks, *self._sweeps.values())
        await asyncio.gather(*(store.close() for store in {self.texts, self.keys}))

    async def _sweep(self, store: Store, space: Space) -> None:
        interval_s = min(SWEEP_INTERVAL_S, space.ttl_s)
        left_s: float | None = interval_s
        while left_s is not None:
            await asyncio.sleep(left_s and interval_s)
            left_s = interval_s
            with suppress(Unavailable):
                left_s = await store.sweep(space)
        del self._sweeps[space]


class Retried:
    """A write that is repeated through an outage. ``failure`` is empty once it has succeeded."""

    def __init__(self, storage: Storage, write: Callable[[], Awaitable[object]]) -> None:
        self.failure = "the store does not answer"
        self._task = storage.start(self._run(write))

    async def wait(self, timeout_s: float) -> None:
        """The attempts go on after the timeout."""
        await asyncio.wait([self._task], timeout=timeout_s)
        if self._task.done() and not self._task.cancelled():
            self._task.result()

    async def _run(self, write: Callable[[], Awaitable[object]]) -> None:
        deadline = time.monotonic() + RETRY_WINDOW_S
        while time.monotonic() < deadline:
            try:
                await write()
            except (Overloaded, Unavailable) as error:
                self.failure = str(error)
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                self.failure = ""
                return
        log.warning("giving up a write of a response or an idempotency key: %s", self.failure)
