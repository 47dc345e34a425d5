"""Adds a time budget and a circuit breaker per shard to redis-py's standalone and Cluster clients.

Every failure yields None within the budget. An unresponsive server costs one budget, after which its breaker is open
and calls skip it. redis-py owns the slot map and executes small commands, following redirects. KV blocks go through
``bulk`` to the node that it names. The slot map is refreshed in the background after a failure or a bulk redirect.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from redis.asyncio import Redis, RedisCluster
from redis.asyncio.cluster import ClusterNode
from redis.exceptions import ResponseError, SlotNotCoveredError

from paceline.redis_client.address import Address, as_os_error
from paceline.redis_client.bulk import Buffer, BulkConnection, BulkReply
from paceline.redis_client.discovery import discover
from paceline.runtime.breaker import Breaker, BreakerState
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.types.errors import InvalidRequest
from paceline.types.workers import CacheTier

BUDGET_S = 0.2
DISCOVERY_TIMEOUT_S = 2.0
MIN_NODE_TIMEOUT_S = 0.5  # after this long, or one budget if that is longer, a refresh tries the next node
FIRST_PAUSE_S = 1.0
MAX_PAUSE_S = 60.0
MAX_PIPELINES = 8  # concurrent pipelines, and hence redis-py connections, per shard
BULK_THREADS = {"read": 4, "write": 2}  # separate pools, so that reads never wait for writes
_TOPOLOGY_ERRORS = {"MOVED", "ASK", "CLUSTERDOWN"}

Command = tuple[Any, ...]
"""A command name, a key that selects the shard, and further arguments."""

log = logging.getLogger(__name__)


@dataclass(slots=True)
class ShardCounts:
    """Cumulative counters."""

    round_trips: int = 0
    failed: int = 0  # round trips that failed or timed out
    refused: int = 0  # commands that returned an error
    skipped: int = 0  # round trips not attempted: no server known, or breaker open


class Shard:
    """One server's circuit breaker and bulk connections."""

    def __init__(self, address: Address, budget_s: float, max_pause_s: float) -> None:
        self.address = address
        self.breaker = Breaker(probe_timeout_s=budget_s, first_pause_s=FIRST_PAUSE_S, max_pause_s=max_pause_s)
        self.pipeline_slots = asyncio.Semaphore(MAX_PIPELINES)
        self.last_reply_at = -math.inf
        self._idle: list[BulkConnection] = []  # at most one per thread

    def execute_bulk(self, command: Sequence[Buffer], deadline: float) -> list[BulkReply]:
        """Execute an encoded command in a worker thread. Raises OSError."""
        try:
            connection = self._idle.pop()
        except IndexError:
            return self._execute_on(self.address.connect_bulk(deadline), command, deadline)
        try:
            return self._execute_on(connection, command, deadline)
        except ConnectionError:  # closed while idle, as after a restart, so the others are stale too
            self.close()
            return self._execute_on(self.address.connect_bulk(deadline), command, deadline)

    def _execute_on(self, connection: BulkConnection, command: Sequence[Buffer], deadline: float) -> list[BulkReply]:
        try:
            reply = connection.execute(command, deadline)
        except BaseException:
            connection.close()
            raise
        self.last_reply_at = time.monotonic()  # set here so that event loop lag does not look like a silent server
        self._idle.append(connection)
        return [reply]

    def close(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()


class RedisClient:
    """A client for one server or a whole Cluster. It connects at ``start``, or in the background on first use.

    Args:
        url: see ``address.URL_FORMS``. For a Cluster it may name any node.
        budget_s: the time limit of one ``execute`` or ``execute_bulk`` call.
        max_pause_s: the longest backoff from an unresponsive server.
        purpose: the prefix of log lines.
    """

    def __init__(
        self, url: str, *, budget_s: float = BUDGET_S, max_pause_s: float = MAX_PAUSE_S, purpose: str = "cache"
    ) -> None:
        self.counts = ShardCounts()
        self._budget_s = budget_s
        self._max_pause_s = max_pause_s
        self._purpose = purpose
        self._warn = RateLimitedLogger(log)
        self._redis: Redis | RedisCluster | None = None
        self._shards: dict[str, Shard] = {}  # by Cluster node name; a standalone server has the empty name
        self._threads = {name: ThreadPoolExecutor(count, f"redis {name}") for name, count in BULK_THREADS.items()}
        self._pipelines: set[asyncio.Task[list[Any]]] = set()  # in flight
        self._discovery: asyncio.Task[None] | None = None
        self._next_discovery_at = -math.inf
        self._pause_s = FIRST_PAUSE_S
        self._closed = False
        self._address: Address | None = None
        self._error = "discovery in progress"
        try:
            self._address = Address.parse(url, purpose)
        except InvalidRequest as error:
            self._error = str(error)
            log.warning("%s; continuing without Redis", error)

    async def start(self) -> bool:
        """Discover the servers and log configuration problems. Return whether any is known."""
        self._start_discovery()
        if self._discovery is not None:
            await asyncio.shield(self._discovery)
        return bool(self._shards)

    @property
    def is_cluster(self) -> bool:
        return isinstance(self._redis, RedisCluster)

    def state(self) -> CacheTier:
        if not self._shards:
            self._start_discovery()
        silent = ", ".join(str(shard.address) for shard in self._shards.values() if not shard.breaker.closed)
        return CacheTier("redis", str(self._address or ""), self._error or (silent and f"no response from {silent}"))

    async def execute(self, commands: Sequence[Command]) -> list[Any]:
        """Return redis-py's reply to each small command, or None on failure. Each shard gets one pipeline."""
        indices_by_shard: dict[Shard | None, list[int]] = {}
        if self.is_cluster:
            for index, command in enumerate(commands):
                indices_by_shard.setdefault(self._shard_for(command[1]), []).append(index)
        elif commands:
            indices_by_shard[self._shard_for(b"")] = list(range(len(commands)))
        tasks = []
        for shard, indices in indices_by_shard.items():
            send = partial(self._send_pipeline, [commands[index] for index in indices])
            tasks.append(task := asyncio.create_task(self._round_trip(shard, send)))
            self._pipelines.add(task)
            task.add_done_callback(self._pipelines.discard)
        replies: list[Any] = [None] * len(commands)
        for indices, shard_replies in zip(indices_by_shard.values(), await asyncio.gather(*tasks), strict=True):
            for index, reply in zip(indices, shard_replies, strict=False):
                replies[index] = reply
        return replies

    async def execute_bulk(
        self, direction: Literal["read", "write"], key: bytes, command: Sequence[Buffer]
    ) -> Buffer | None:
        """Return the reply to an encoded GET or SET of ``key``, or None on failure."""

        async def send(shard: Shard, deadline: float) -> list[Any]:
            # A late thread stops by itself. It may still send buffers that have since been reused; the record's
            # checksum detects that.
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._threads[direction], shard.execute_bulk, command, deadline)

        replies: list[Buffer | None] = await self._round_trip(self._shard_for(key), send)
        return replies[0] if replies else None

    async def close(self) -> None:
        """Wait for running commands and discovery, which have deadlines, and close the connections."""
        self._closed = True
        if pending := {*self._pipelines, *filter(None, [self._discovery])}:
            await asyncio.wait(pending)
        for threads in self._threads.values():
            await asyncio.to_thread(threads.shutdown)
        await self._replace_client(None)

    def _shard_for(self, key: bytes) -> Shard | None:
        if self._closed or not isinstance(self._redis, RedisCluster):
            return self._shards.get("")
        try:
            node = self._redis.get_node_from_key(key)  # type: ignore[arg-type]  # it accepts bytes
        except SlotNotCoveredError:
            return None
        return self._shard_of(node) if node else None

    def _shard_of(self, node: ClusterNode) -> Shard:
        if node.name not in self._shards:
            assert self._address is not None
            address = self._address.peer(node.host, int(node.port))
            self._shards[node.name] = Shard(address, self._budget_s, self._max_pause_s)
        return self._shards[node.name]

    async def _send_pipeline(self, commands: Sequence[Command], shard: Shard, deadline: float) -> list[Any]:
        assert self._redis is not None
        pipeline = self._redis.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        try:
            async with shard.pipeline_slots:
                replies: list[Any] = await pipeline.execute(raise_on_error=False)
        except asyncio.CancelledError:
            # If the timeout fired this late, the event loop was blocked and a timely reply may be waiting unread.
            if time.monotonic() > deadline + self._budget_s / 2:
                shard.last_reply_at = time.monotonic()
            raise
        for reply in replies:  # a Cluster pipeline returns connection errors as replies
            if isinstance(reply, Exception) and not isinstance(reply, ResponseError):
                raise reply
        shard.last_reply_at = time.monotonic()
        return replies

    async def _round_trip(self, shard: Shard | None, send: Callable[[Shard, float], Awaitable[list[Any]]]) -> list[Any]:
        """Call ``send`` within the budget. Return its replies with None for each error, or no replies on failure."""
        started_at = time.monotonic()
        if shard is None:
            self._start_discovery()
        if shard is None or self._closed or not shard.breaker.allows(self._purpose, started_at):
            self.counts.skipped += 1
            return []
        self.counts.round_trips += 1
        try:
            with as_os_error():
                async with asyncio.timeout(self._budget_s):
                    replies = await send(shard, started_at + self._budget_s)
        except OSError as error:
            self._on_failure(shard, started_at, error)
            return []
        shard.breaker.record_success()
        for index, reply in enumerate(replies):
            if isinstance(reply, ResponseError):
                self._on_error_reply(shard, reply)
                replies[index] = None
        return replies

    def _on_failure(self, shard: Shard, started_at: float, error: OSError) -> None:
        self.counts.failed += 1
        self._warn("%s: %s: %s", self._purpose, shard.address, str(error) or "timed out")
        # If other calls got replies meanwhile, the server is only overloaded: leave the breaker closed.
        if shard.last_reply_at < started_at and shard.breaker.state is not BreakerState.OPEN:
            shard.breaker.trip(time.monotonic())
        if self.is_cluster:
            self._start_discovery(failed_node=str(shard.address))

    def _on_error_reply(self, shard: Shard, error: ResponseError) -> None:
        self.counts.refused += 1
        if error.status_code in _TOPOLOGY_ERRORS:
            self._start_discovery()
        else:
            self._warn("%s: %s returned an error: %s", self._purpose, shard.address, error)

    def _start_discovery(self, failed_node: str | None = None) -> None:
        """Start discovery in the background, unless it is running or ran recently. ``failed_node`` is queried last."""
        if self._address is not None and not self._closed and time.monotonic() >= self._next_discovery_at:
            self._next_discovery_at = math.inf
            self._discovery = asyncio.create_task(self._discover(self._address, failed_node), name="discover Redis")

    async def _discover(self, address: Address, failed_node: str | None) -> None:
        try:
            with as_os_error():
                async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
                    if isinstance(self._redis, RedisCluster):
                        await self._redis.nodes_manager.initialize(last_failed_node_name=failed_node)
                    else:
                        await self._connect(address)
        except OSError as error:
            self._error = str(error) or "timed out"
            self._warn("%s: %s: %s; continuing without Redis", self._purpose, address, self._error)
            self._pause_s = min(2 * self._pause_s, self._max_pause_s)
        else:
            self._error = ""
            self._pause_s = FIRST_PAUSE_S
            if isinstance(self._redis, RedisCluster):  # primaries that remain keep their connections and breakers
                primaries = {node.name: self._shard_of(node) for node in self._redis.get_primaries()}
                for name in self._shards.keys() - primaries.keys():
                    self._shards.pop(name).close()
        self._next_discovery_at = time.monotonic() + self._pause_s

    async def _connect(self, address: Address) -> None:
        server = await discover(address, DISCOVERY_TIMEOUT_S)
        for warning in () if self._redis else server.warnings:
            log.warning("%s: %s: %s", self._purpose, address, warning)
        node_timeout_s = max(self._budget_s, MIN_NODE_TIMEOUT_S)
        if server.cluster_seed is not None:
            await self._replace_client(await server.cluster_seed.cluster_client(node_timeout_s))
        elif self._redis is None:
            self._redis = address.standalone_client(node_timeout_s)
            self._shards[""] = Shard(address, self._budget_s, self._max_pause_s)

    async def _replace_client(self, client: RedisCluster | None) -> None:
        previous = self._redis
        self._redis = client
        while self._shards:
            self._shards.popitem()[1].close()
        if previous is not None:
            with contextlib.suppress(OSError), as_os_error():  # closing a TLS connection can time out
                await previous.aclose()
