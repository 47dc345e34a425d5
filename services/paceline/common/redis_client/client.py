"""Adds a time budget and failover to redis-py's standalone and Cluster clients.

Every failure yields None within the budget. An unresponsive server costs one budget, after which calls skip it.
redis-py owns the slot map and executes small commands, following redirects. KV blocks go through ``bulk`` to the same
node. All recovery happens in one background task, so no request waits for it and idle clients recover too.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import groupby, islice
from typing import Any, Literal

from redis.asyncio import Redis, RedisCluster
from redis.asyncio.cluster import ClusterNode
from redis.exceptions import OutOfMemoryError, ResponseError, SlotNotCoveredError

from paceline.common.redis_client.address import Address, ServerRejectedError, as_os_error, error_text
from paceline.common.redis_client.availability import enrol
from paceline.common.redis_client.bulk import BulkConnection, BulkReply, BulkRequest
from paceline.common.redis_client.discovery import ServerInfo, discover, require_no_eviction
from paceline.common.redis_client.locator import Location, PrimaryLocator
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.common.types.workers import CacheTier

BUDGET_S = 0.2
DISCOVERY_TIMEOUT_S = 2.0
MIN_NODE_TIMEOUT_S = 0.5  # after this long, or one budget if that is longer, a refresh tries the next node
CHECK_INTERVAL_S = 1.0  # has no backoff, which would add to the duration of every failover
IDLE_PING_INTERVAL_S = 5.0  # without pings, an outage would show only with the next request
REFUSAL_SHOWN_S = 5.0  # how long an error reply stays in the status
OUTAGE_LOG_INTERVAL_S = 10.0  # bounds the log of a server that keeps coming and going
MAX_PIPELINES = 8  # concurrent pipelines, and hence redis-py connections, per shard
BULK_THREADS = {"read": 16, "write": 4}  # started on demand; separate, so that reads never wait for writes
_REDIRECTS = {"MOVED", "ASK"}
_FAILOVER_ERRORS = {*_REDIRECTS, "CLUSTERDOWN", "READONLY", "MASTERDOWN", "LOADING"}

Command = tuple[Any, ...]
"""A command name, a key that selects the shard, and further arguments. For EVAL, its first key selects the shard."""

log = logging.getLogger(__name__)


class RedisFull(Unavailable):
    """The server has reached its ``maxmemory``, and evicts nothing."""


def _key_of(command: Command) -> Any:
    return command[3 if command[0] == "EVAL" else 1]


def _is_out_of_memory(error: ResponseError) -> bool:
    """Before Redis 7, a script reports it within an error of its own."""
    return isinstance(error, OutOfMemoryError) or "OOM command not allowed" in str(error)


@dataclass(slots=True)
class ShardCounts:
    """Cumulative counters."""

    round_trips: int = 0
    failed: int = 0  # round trips that failed or timed out
    refused: int = 0  # commands that returned an error
    skipped: int = 0  # round trips not attempted: no server is known, or it is down


class Shard:
    """One server's health and bulk connections. A server that recovers gets a new Shard."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.failure = ""  # why it is considered down; empty while it is up
        self.pipeline_slots = asyncio.Semaphore(MAX_PIPELINES)
        self.last_reply_at = -math.inf
        self.last_ping_at = time.monotonic()
        self.closed = False
        self._idle: list[BulkConnection] = []  # at most one per thread

    def execute_bulk(self, requests: Sequence[BulkRequest], deadline: float) -> list[BulkReply]:
        """Execute requests in a worker thread. Raises OSError."""
        try:
            connection = self._idle.pop()
        except IndexError:
            return self._execute_on(self.address.connect_bulk(deadline), requests, deadline)
        try:
            return self._execute_on(connection, requests, deadline)
        except ConnectionError:  # closed while idle, as after a restart, so the others are stale too
            self._close_idle()
            return self._execute_on(self.address.connect_bulk(deadline), requests, deadline)

    def _execute_on(
        self, connection: BulkConnection, requests: Sequence[BulkRequest], deadline: float
    ) -> list[BulkReply]:
        try:
            replies = connection.execute(requests, deadline)
        except BaseException:
            connection.close()
            raise
        self.last_reply_at = time.monotonic()  # set here so that event loop lag does not look like a silent server
        self._idle.append(connection)
        if self.closed:
            self._close_idle()
        return replies

    def close(self) -> None:
        self.closed = True
        self._close_idle()

    def _close_idle(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()


class RedisClient:
    """A client for one primary or a whole Cluster. It connects at ``start``, or in the background on first use.

    Args:
        url: see ``address.URL_FORMS``. For a Cluster it may name any node.
        budget_s: the time limit of one ``execute`` or ``execute_bulk`` call.
        max_pause_s: shortens the interval between attempts to reconnect.
        purpose: the prefix of log lines, and the label ``use`` of the availability gauge.
        holds_state: whether the server must keep its keys, unlike a cache. One that evicts is then not used.
    """

    def __init__(
        self,
        url: str,
        *,
        budget_s: float = BUDGET_S,
        max_pause_s: float = CHECK_INTERVAL_S,
        purpose: str = "cache",
        holds_state: bool = False,
    ) -> None:
        self.counts = ShardCounts()
        self._budget_s = budget_s
        self._node_timeout_s = max(budget_s, MIN_NODE_TIMEOUT_S)
        self._check_interval_s = min(max_pause_s, CHECK_INTERVAL_S)
        self._purpose = purpose
        self._holds_state = holds_state
        self._warn = RateLimitedLogger(log)
        self._redis: Redis | RedisCluster | None = None
        self._shards: dict[str, Shard] = {}  # by Cluster node name; a standalone server has the empty name
        self._threads = {name: ThreadPoolExecutor(count, f"redis {name}") for name, count in BULK_THREADS.items()}
        self._pipelines: set[asyncio.Task[list[Any]]] = set()  # in flight
        self._watcher: asyncio.Task[None] | None = None
        self._checked = asyncio.Event()  # the first attempt to connect has ended
        self._closed = asyncio.Event()
        self._address: Address | None = None
        self._location: Location | None = None  # of the standalone primary in use
        self._stale = False  # a reply has shown that the topology changed
        self._error = "discovery in progress"  # why the last check failed
        self._refusal = ""  # the last error reply
        self._refused_at = -math.inf
        self._outage_logged = False
        self._next_outage_log_at = -math.inf
        self._rejection_logged = False
        try:
            self._address = Address.parse(url, purpose)
        except InvalidRequest as error:
            self._error = str(error)
            log.warning("%s; continuing without Redis", error)
        enrol(purpose, self)

    async def start(self) -> bool:
        """Discover the servers and log configuration problems. Return whether any is known."""
        self._start_watcher()
        if self._watcher is not None:
            await self._checked.wait()
        return bool(self._shards)

    @property
    def is_cluster(self) -> bool:
        return isinstance(self._redis, RedisCluster)

    @property
    def is_unavailable(self) -> bool:
        """Whether a server is known to be down or to refuse commands, or the URL is unusable."""
        is_known = self._checked.is_set() or self._address is None
        return is_known and not self._closed.is_set() and bool(self._trouble())

    def state(self) -> CacheTier:
        self._start_watcher()
        return CacheTier("redis", self._place(), self._trouble())

    async def execute(self, commands: Sequence[Command]) -> list[Any]:
        """Return redis-py's reply to each small command, or None on failure. Each shard gets one pipeline."""
        return [None if isinstance(reply, Exception) else reply for reply in await self._execute(commands)]

    async def execute_or_raise(self, commands: Sequence[Command]) -> list[Any]:
        """Like ``execute``, but None stands only for nil. The errors name no address, so clients may see them.

        Raises:
            RedisFull: a command was refused for lack of memory. The others may have taken effect.
            Unavailable: any other failure.
        """
        await self.start()
        replies = await self._execute(commands)
        server = f"the Redis server for {self._purpose}"
        for reply in replies:
            if isinstance(reply, ResponseError) and _is_out_of_memory(reply):
                raise RedisFull(f"{server} is full")
            if isinstance(reply, ResponseError):
                raise Unavailable(f"{server} refuses commands; the router's log has its reply")
            if isinstance(reply, Exception):
                raise Unavailable(f"{server} does not answer")
        return replies

    async def _execute(self, commands: Sequence[Command]) -> list[Any]:
        """Return each command's reply, or the exception that took its place."""
        indices_by_shard: dict[Shard | None, list[int]] = {}
        if self.is_cluster:
            for index, command in enumerate(commands):
                indices_by_shard.setdefault(self._shard_for(_key_of(command)), []).append(index)
        elif commands:
            indices_by_shard[self._shard_for(b"")] = list(range(len(commands)))
        tasks = []
        for shard, indices in indices_by_shard.items():
            send = partial(self._send_pipeline, [commands[index] for index in indices])
            tasks.append(task := asyncio.create_task(self._round_trip(shard, send)))
            self._pipelines.add(task)
            task.add_done_callback(self._pipelines.discard)
        replies: list[Any] = [ConnectionError()] * len(commands)
        for indices, shard_replies in zip(indices_by_shard.values(), await asyncio.gather(*tasks), strict=True):
            for index, reply in zip(indices, shard_replies, strict=False):
                replies[index] = reply
        return replies

    async def execute_in_order(self, sequences: Sequence[Sequence[Command]]) -> list[list[Any]]:
        """Like ``execute``, but the commands of each sequence take effect in their order, whatever their keys.

        A Cluster orders only the commands of one key. There, a sequence takes a round trip for each change of key, and
        ends at its first failure.
        """
        if self.is_cluster:
            return await asyncio.gather(*map(self._execute_key_by_key, sequences))
        replies = iter(await self.execute([command for sequence in sequences for command in sequence]))
        return [list(islice(replies, len(sequence))) for sequence in sequences]

    async def execute_bulk(self, direction: Literal["read", "write"], requests: Sequence[BulkRequest]) -> list[bool]:
        """Return whether each GET found its value, or each SET stored it. One thread executes each shard's."""

        async def send(own: Sequence[BulkRequest], shard: Shard, deadline: float) -> list[Any]:
            # A late thread stops by itself, and keeps its buffers until then.
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._threads[direction], shard.execute_bulk, own, deadline)

        by_shard: dict[Shard | None, list[BulkRequest]] = {}
        for request in requests:
            by_shard.setdefault(self._shard_for(request.key), []).append(request)
        trips = (self._round_trip(shard, partial(send, own)) for shard, own in by_shard.items())
        succeeded = {
            request.key
            for own, replies in zip(by_shard.values(), await asyncio.gather(*trips), strict=True)
            for request, reply in zip(own, replies, strict=False)
            if reply is True
        }
        return [request.key in succeeded for request in requests]

    async def close(self) -> None:
        """Wait for running commands and checks, which have deadlines, and close the connections."""
        self._closed.set()
        if pending := {*self._pipelines, *filter(None, [self._watcher])}:
            await asyncio.wait(pending)
        for threads in self._threads.values():
            await asyncio.to_thread(threads.shutdown)
        await self._replace_client(None, {})

    async def _execute_key_by_key(self, commands: Sequence[Command]) -> list[Any]:
        replies: list[Any] = []
        for _, same_key in groupby(commands, key=_key_of):
            replies += await self.execute(list(same_key))
            if None in replies:
                break
        return replies + [None] * (len(commands) - len(replies))

    def _shard_for(self, key: bytes) -> Shard | None:
        if self._closed.is_set() or not isinstance(self._redis, RedisCluster):
            return self._shards.get("")
        try:
            node = self._redis.get_node_from_key(key)  # type: ignore[arg-type]  # it accepts bytes
        except SlotNotCoveredError:
            self._stale = True
            self._record_refusal("some of the Cluster's slots have no primary")
            return None
        return self._shard_of(node) if node else None

    def _shard_of(self, node: ClusterNode) -> Shard:
        if node.name not in self._shards:
            assert self._address is not None
            self._shards[node.name] = Shard(self._address.peer(node.host, int(node.port)))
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
        """Call ``send`` within the budget. Return its replies, including error replies, or none on failure."""
        started_at = time.monotonic()
        self._start_watcher()
        if shard is None or shard.failure or self._closed.is_set():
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
        for reply in replies:
            if isinstance(reply, ResponseError):
                self._on_error_reply(shard, reply)
        return replies

    def _on_failure(self, shard: Shard, started_at: float, error: OSError) -> None:
        self.counts.failed += 1
        if shard.closed or shard.failure:
            return
        reason = str(error) or "timed out"
        if shard.last_reply_at < started_at:
            shard.failure = reason
            self._log_transition()
        else:  # other calls got replies meanwhile, so the server may be only overloaded
            self._warn("%s: %s: %s", self._purpose, shard.address, reason)

    def _on_error_reply(self, shard: Shard, error: ResponseError) -> None:
        self.counts.refused += 1
        if shard.closed:
            return
        self._stale |= error.status_code in _FAILOVER_ERRORS
        if error.status_code not in _REDIRECTS:
            self._record_refusal(f"{shard.address} returned an error: {error_text(error)}")
        elif not self.is_cluster:
            self._record_refusal(f"{shard.address} is a Cluster node: allow this user CLUSTER SLOTS and COMMAND")

    def _record_refusal(self, reason: str) -> None:
        self._refusal, self._refused_at = reason, time.monotonic()
        self._log_transition()

    def _place(self) -> str:
        return str(self._location.address if self._location else self._address or "")

    def _trouble(self) -> str:
        down = [
            f"no response from {shard.address}: {shard.failure}" for shard in self._shards.values() if shard.failure
        ]
        refusal = self._refusal if time.monotonic() < self._refused_at + REFUSAL_SHOWN_S else ""
        return "; ".join(down) or self._error or refusal

    def _log_transition(self) -> None:
        """Log the start and the end of an outage. One that closely follows another is logged later, if it lasts."""
        trouble, now = self._trouble(), time.monotonic()
        if trouble and not self._outage_logged and now >= self._next_outage_log_at:
            log.warning("%s: %s: %s; continuing without Redis", self._purpose, self._place(), trouble)
            self._outage_logged, self._next_outage_log_at = True, now + OUTAGE_LOG_INTERVAL_S
        elif self._outage_logged and not trouble:
            log.warning("%s: %s: Redis is available again", self._purpose, self._place())
            self._outage_logged = self._rejection_logged = False

    def _start_watcher(self) -> None:
        if self._watcher is None and self._address is not None and not self._closed.is_set():
            self._watcher = asyncio.create_task(self._watch(self._address), name="watch Redis")
            self._watcher.add_done_callback(lambda _: self._checked.set())

    async def _watch(self, address: Address) -> None:
        async with contextlib.aclosing(PrimaryLocator(address)) as locator:
            while not self._closed.is_set():
                next_check_at = time.monotonic() + self._check_interval_s
                await asyncio.gather(*map(self._ping_if_idle, self._shards))
                await self._check(locator)
                self._log_transition()
                self._checked.set()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(next_check_at - time.monotonic()):
                        await self._closed.wait()

    async def _ping_if_idle(self, name: str) -> None:
        """If the server is silent, make the next check examine it."""
        shard = self._shards[name]
        now = time.monotonic()
        if shard.failure or self._error or now < max(shard.last_reply_at, shard.last_ping_at) + IDLE_PING_INTERVAL_S:
            return
        shard.last_ping_at = now
        server = self._redis.get_node(node_name=name) if isinstance(self._redis, RedisCluster) else self._redis
        if server is None:  # the node has left the Cluster
            self._stale = True
            return
        try:
            with as_os_error(), contextlib.suppress(ResponseError):  # a refusal is a response too
                async with asyncio.timeout(min(self._node_timeout_s, DISCOVERY_TIMEOUT_S)), shard.pipeline_slots:
                    await server.execute_command("PING")
        except OSError as error:
            self._stale = True
            if self.is_cluster:  # a refresh probes only the failed nodes
                shard.failure = str(error) or "timed out"

    async def _check(self, locator: PrimaryLocator) -> None:
        broken = self._stale or bool(self._error) or any(shard.failure for shard in self._shards.values())
        self._stale = False
        try:
            with as_os_error():
                if not isinstance(self._redis, RedisCluster):
                    await self._follow_primary(locator, broken=broken)
                elif broken:
                    await self._refresh_cluster(self._redis)
        except OSError as error:
            self._error = str(error) or "timed out"
            if isinstance(error, ServerRejectedError):  # unlike the outage that preceded it, this needs an operator
                if self._outage_logged and not self._rejection_logged:
                    log.warning("%s: %s: %s", self._purpose, self._place(), error)
                self._rejection_logged = True
                for shard in self._shards.values():
                    shard.failure = shard.failure and self._error
        else:
            self._error = ""

    async def _follow_primary(self, locator: PrimaryLocator, *, broken: bool) -> None:
        """Replace every connection if the primary failed or moved. New ones resolve its name again."""
        if broken:
            locator.next_sentinel()
        previous = self._location
        try:
            location = await locator.locate()
        except OSError as error:
            if previous is None:
                raise
            self._warn("%s: %s; keeping the primary %s", self._purpose, error, previous.address)
            location = previous
        if previous is not None and not broken and not location.differs_from(previous):
            self._location = previous if previous.ips else location
            return
        address = location.address
        server = await discover(address, DISCOVERY_TIMEOUT_S)
        self._check_configuration(server)
        if server.cluster_seed is not None:
            async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
                cluster = await server.cluster_seed.cluster_client(self._node_timeout_s)
            await self._replace_client(cluster, {})
            for node in cluster.get_primaries():
                self._shard_of(node)
            return
        self._location, self._error = location, ""
        if server.read_only:  # it still serves reads
            self._stale = True
            self._record_refusal(f"{address} is a read-only replica")
        elif server.read_only is not None:
            self._refusal = ""
        await self._replace_client(address.standalone_client(self._node_timeout_s), {"": Shard(address)})

    def _check_configuration(self, server: ServerInfo) -> None:
        """Raise ServerRejectedError if it could lose state. Log lesser problems at the first connection."""
        if self._holds_state:
            require_no_eviction(server)
        if self._redis is None:
            for warning in server.state_warnings if self._holds_state else server.warnings:
                log.warning("%s: %s: %s", self._purpose, server.address, warning)

    async def _refresh_cluster(self, cluster: RedisCluster) -> None:
        """Reload the slot map, and probe the failed nodes that are still primaries."""
        failed = next((name for name, shard in self._shards.items() if shard.failure), None)
        async with asyncio.timeout(DISCOVERY_TIMEOUT_S + 2 * self._node_timeout_s):  # the seed may be silent
            await cluster.nodes_manager.initialize(last_failed_node_name=failed)
        primaries = {node.name: node for node in cluster.get_primaries()}
        for name in self._shards.keys() - primaries.keys():
            self._shards.pop(name).close()
        await asyncio.gather(*(self._probe(node) for node in primaries.values() if self._shard_of(node).failure))

    async def _probe(self, node: ClusterNode) -> None:
        with contextlib.suppress(OSError), as_os_error():
            async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
                await node.disconnect_free_connections()
                with contextlib.suppress(ResponseError):  # a refusal is a response too
                    await node.execute_command("PING")
            self._shards.pop(node.name).close()
            self._shard_of(node)

    async def _replace_client(self, client: Redis | RedisCluster | None, shards: dict[str, Shard]) -> None:
        previous = self._redis
        for shard in self._shards.values():
            shard.close()
        self._redis, self._shards = client, shards
        if previous is not None:
            if self._pipelines:  # redis-py would reopen a connection that is closed under a command
                await asyncio.wait(self._pipelines)
            with contextlib.suppress(OSError), as_os_error():  # closing a TLS connection can time out
                await previous.aclose()
