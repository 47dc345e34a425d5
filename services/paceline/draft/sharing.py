"""Shares completions between draft workers through Redis.

A worker stores each new completion under digests of its prompt and of the prompt's longer prefixes, and looks up
prompts for which it has none. Nothing is broadcast, and a restarted worker still finds earlier completions. Keys
include the ``ContinuationScope``, which isolates callers.

Drafters never wait for Redis, so a completion may arrive a few rounds into a session. Work that overflows the queue or
times out is dropped.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from paceline.cache.prefixes.blocks import CorruptRecordError, make_header, unseal
from paceline.cache.prefixes.continuations import Continuation, ContinuationScope
from paceline.common.redis_client.client import RedisClient
from paceline.common.redis_client.keyspace import CONTINUATION_PREFIX, Keyspace
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.workers import CacheTier

log = logging.getLogger(__name__)

MAX_QUEUED_JOBS = 256  # publish and fetch jobs
MAX_SHARED_TOKENS = 16_384  # longer completions are not published


class _PublishJob(NamedTuple):
    owner: ContinuationScope
    completion: Continuation


class _FetchJob(NamedTuple):
    owner: ContinuationScope
    contexts: tuple[bytes, ...]
    on_found: Callable[[Continuation], object]


@dataclass(slots=True)
class SharingCounts:
    """Totals since start-up."""

    published: int = 0
    found: int = 0
    missed: int = 0  # no completion is stored, or Redis did not respond
    dropped: int = 0  # the queue was full


class RedisHistory:
    """Implements ``drafters.lookups.history.RemoteHistory``. Jobs execute on the event loop that awaits ``run``.

    Args:
        url: the Redis server; see ``common.redis_client.address``.
        budget_s: timeout of one Redis operation.
        ttl_s: lifetime of a stored completion.
    """

    def __init__(self, url: str, *, budget_s: float, ttl_s: float) -> None:
        self.counts = SharingCounts()
        self._shards = RedisClient(url, budget_s=budget_s, purpose="continuations")
        self._store = Keyspace(self._shards, CONTINUATION_PREFIX, ttl_s=ttl_s)
        self._queue: deque[_PublishJob | _FetchJob] = deque()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wakeup = asyncio.Event()
        self._warn = RateLimitedLogger(log)

    def publish(self, owner: ContinuationScope, completion: Continuation) -> None:
        if len(completion.tokens) <= MAX_SHARED_TOKENS:
            self._enqueue(_PublishJob(owner, completion))

    def fetch(
        self, owner: ContinuationScope, contexts: tuple[bytes, ...], on_found: Callable[[Continuation], object]
    ) -> None:
        self._enqueue(_FetchJob(owner, contexts, on_found))

    async def run(self) -> None:
        self._loop = asyncio.get_running_loop()
        try:
            await self._shards.start()
            while True:
                self._wakeup.clear()
                while self._queue:
                    await self._process(self._queue.popleft())
                await self._wakeup.wait()
        finally:
            await self._shards.close()

    def state(self) -> CacheTier:
        """Call this only on the event loop."""
        return self._shards.state()

    def close(self) -> None:
        """Do nothing: ``run`` closes the connections when it is cancelled."""

    def _enqueue(self, job: _PublishJob | _FetchJob) -> None:
        if len(self._queue) >= MAX_QUEUED_JOBS:
            self.counts.dropped += 1
            return
        self._queue.append(job)
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop closed before the drafter's thread stopped
                self._loop.call_soon_threadsafe(self._wakeup.set)

    async def _process(self, job: _PublishJob | _FetchJob) -> None:
        try:
            await (self._publish(job) if isinstance(job, _PublishJob) else self._fetch(job))
        except Exception as error:  # noqa: BLE001  # sharing is best effort
            self._warn("failed to share a completion through Redis: %r", error, cause=error)

    async def _publish(self, job: _PublishJob) -> None:
        record = job.completion.pack()
        keys = map(job.owner.make_key, job.completion.contexts)
        self.counts.published += await self._store.put({key: (make_header(key, record), record) for key in keys})

    async def _fetch(self, job: _FetchJob) -> None:
        keys = list(map(job.owner.make_key, job.contexts))
        for key, record in zip(keys, await self._store.find(keys), strict=True):
            with suppress(CorruptRecordError):
                completion = None if record is None else Continuation.unpack(bytes(unseal(key, record)))
                if completion is not None:
                    job.on_found(completion)
                    self.counts.found += 1
                    return
        self.counts.missed += 1
