"""Routes commands to the shards of a Redis deployment, with a time budget and a circuit breaker per shard.

Every failure yields None within the budget. An unresponsive server costs one budget, after which its breaker is open
and calls skip it. The topology is discovered on first use, and again in the background when it appears to have changed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import Enum

from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot

from paceline.redis_client.address import Address
from paceline.redis_client.discovery import Topology, discover
from paceline.redis_client.resp import ErrorReply, Pipeline, Reply, RespConnection
from paceline.runtime.breaker import Breaker, BreakerState
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.types.errors import InvalidRequest
from paceline.types.workers import CacheTier

BUDGET_S = 0.2
DISCOVERY_TIMEOUT_S = 2.0
FIRST_PAUSE_S, MAX_PAUSE_S = 1.0, 60.0
_TOPOLOGY_ERRORS = ("MOVED", "ASK", "READONLY", "CLUSTERDOWN")  # errors that indicate a topology change

log = logging.getLogger(__name__)


class Lane(Enum):
    """A traffic class with its own threads: small commands never wait for large values, nor reads for writes.

    The value is the number of threads, and hence of connections per server.
    """

    SMALL = 8
    READ = 4
    WRITE = 2


@dataclass(slots=True)
class ShardCounts:
    """Cumulative counters."""

    round_trips: int = 0
    failed: int = 0  # round trips that failed or timed out
    refused: int = 0  # commands that returned an error
    skipped: int = 0  # pipelines not sent: no server known, or breaker open


class Shard:
    """One server and the connections to it."""

    def __init__(self, address: Address, budget_s: float, max_pause_s: float) -> None:
        self.address = address
        self.breaker = Breaker(patience_s=budget_s, first_pause_s=FIRST_PAUSE_S, max_pause_s=max_pause_s)
        self.last_reply_at = -math.inf
        self._idle: list[RespConnection] = []  # at most one per thread

    def execute(self, pipeline: Pipeline, deadline: float) -> list[Reply]:
        """Execute a pipeline (blocking; call from a worker thread). Raises OSError."""
        try:
            connection = self._idle.pop()
        except IndexError:
            return self._execute_on(self.address.connect(deadline), pipeline, deadline)
        try:
            return self._execute_on(connection, pipeline, deadline)
        except ConnectionError:  # closed while idle, as after a restart, so the others are stale too
            self.close()
            return self._execute_on(self.address.connect(deadline), pipeline, deadline)

    def _execute_on(self, connection: RespConnection, pipeline: Pipeline, deadline: float) -> list[Reply]:
        try:
            replies = connection.execute(pipeline, deadline)
        except BaseException:
            connection.close()
            raise
        self.last_reply_at = time.monotonic()  # set here so that event loop lag does not look like a silent server
        self._idle.append(connection)
        return replies

    def close(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()


class RedisClient:
    """A client for one server or a whole Cluster.

    Args:
        url: see ``address.URL_FORMS``. For a Cluster it may name any node.
        budget_s: the time limit of one ``execute`` call.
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
        self._shards: dict[Address, Shard] = {}
        self._slots: list[Shard] = []  # by slot; empty without a Cluster
        self._lanes = {lane: ThreadPoolExecutor(lane.value, f"redis {lane.name.lower()}") for lane in Lane}
        self._discovery: asyncio.Task[None] | None = None
        self._next_discovery_at = -math.inf
        self._pause_s = FIRST_PAUSE_S
        self._seeds: list[Address] = []  # empty when closed
        self._location = ""
        self._error = "discovery in progress"
        try:
            self._seeds.append(Address.parse(url, purpose))
            self._location = str(self._seeds[0])
        except InvalidRequest as error:
            self._error = str(error)
            log.warning("%s; continuing without Redis", error)

    async def start(self) -> bool:
        """Discover the servers and log configuration problems. Return whether any is known."""
        self._start_discovery()
        if self._discovery is not None:
            await self._discovery
        return bool(self._shards)

    def state(self) -> CacheTier:
        if not self._shards:
            self._start_discovery()
        unresponsive = [str(shard.address) for shard in self._shards.values() if not shard.breaker.closed]
        return CacheTier(
            "redis", self._location, self._error or f"no response from {', '.join(unresponsive)}" * bool(unresponsive)
        )

    async def execute(
        self, lane: Lane, keys: Sequence[bytes], build_pipeline: Callable[[Sequence[bytes]], Pipeline]
    ) -> list[Reply]:
        """Return one reply per key (None on failure), using one concurrent round trip per shard.

        ``build_pipeline`` receives one shard's keys and must produce one reply for each.
        """
        deadline = time.monotonic() + self._budget_s
        replies: list[Reply] = [None] * len(keys)
        if not self._shards:
            self._start_discovery()
            self.counts.skipped += 1
            return replies

        async def fill(shard: Shard, indices: Sequence[int]) -> None:
            shard_replies = await self._execute_on_shard(
                shard, lane, build_pipeline([keys[index] for index in indices]), deadline
            )
            for index, reply in zip(indices, shard_replies, strict=False):
                replies[index] = reply

        await asyncio.gather(*(fill(*group) for group in self._group_by_shard(keys).items()))
        return replies

    async def close(self) -> None:
        """Close the connections and wait for the threads, which takes at most one budget."""
        self._seeds = []
        if self._discovery is not None:
            await self._discovery
        shards, self._shards, self._slots = self._shards, {}, []
        for lane in self._lanes.values():
            await asyncio.to_thread(lane.shutdown)
        for shard in shards.values():
            shard.close()

    def _group_by_shard(self, keys: Sequence[bytes]) -> dict[Shard, Sequence[int]]:
        """Group the indices of the keys by shard."""
        if not self._slots and keys:
            return {next(iter(self._shards.values())): range(len(keys))}
        by_shard: dict[Shard, list[int]] = {}
        for index, key in enumerate(keys):
            by_shard.setdefault(self._slots[key_slot(key)], []).append(index)
        return dict(by_shard)

    async def _execute_on_shard(self, shard: Shard, lane: Lane, pipeline: Pipeline, deadline: float) -> list[Reply]:
        """Return the shard's replies, or an empty list on failure."""
        started_at = time.monotonic()
        if not self._seeds or not shard.breaker.allows(lane.name, started_at):
            self.counts.skipped += 1
            return []
        self.counts.round_trips += 1
        try:
            # A late thread stops by itself. It may still send buffers that have since been reused; the record's
            # checksum detects that.
            async with asyncio.timeout(deadline - started_at):
                loop = asyncio.get_running_loop()
                replies = await loop.run_in_executor(self._lanes[lane], shard.execute, pipeline, deadline)
        except OSError as error:
            self._on_failure(shard, started_at, error)
            return []
        shard.breaker.answered()
        for reply in replies:
            if isinstance(reply, ErrorReply):
                self._on_error_reply(shard, reply)
        return [None if isinstance(reply, ErrorReply) else reply for reply in replies]

    def _on_failure(self, shard: Shard, started_at: float, error: OSError) -> None:
        self.counts.failed += 1
        self._warn("%s: %s: %s", self._purpose, shard.address, str(error) or "timed out")
        # If other calls got replies meanwhile, the server is only overloaded: leave the breaker closed.
        if shard.last_reply_at < started_at and shard.breaker.state is not BreakerState.OPEN:
            shard.breaker.fail(time.monotonic())
        if self._slots:
            self._start_discovery()

    def _on_error_reply(self, shard: Shard, reply: ErrorReply) -> None:
        self.counts.refused += 1
        if reply.text.startswith(_TOPOLOGY_ERRORS):
            self._start_discovery()
        else:
            self._warn("%s: %s returned an error: %s", self._purpose, shard.address, reply.text)

    def _start_discovery(self) -> None:
        """Start discovery in the background, unless it is running or ran recently."""
        now = time.monotonic()
        if self._seeds and now >= self._next_discovery_at and (self._discovery is None or self._discovery.done()):
            self._next_discovery_at = math.inf
            self._discovery = asyncio.create_task(self._discover(), name="discover Redis")

    async def _discover(self) -> None:
        seed, addresses = self._seeds[0], dict.fromkeys([*self._seeds, *self._shards])
        try:
            async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
                self._apply_topology(
                    await asyncio.to_thread(discover, addresses, time.monotonic() + DISCOVERY_TIMEOUT_S)
                )
            self._pause_s = FIRST_PAUSE_S
        except OSError as error:
            self._error = str(error) or "timed out"
            self._warn("%s: %s: %s; continuing without Redis", self._purpose, seed, self._error)
            self._pause_s = min(2 * self._pause_s, self._max_pause_s)
        self._next_discovery_at = time.monotonic() + self._pause_s

    def _apply_topology(self, topology: Topology) -> None:
        """Adopt a topology. Servers that remain keep their connections and breakers."""
        for warning in topology.warnings:
            log.log(
                logging.DEBUG if self._shards else logging.WARNING,
                "%s: %s: %s",
                self._purpose,
                topology.server,
                warning,
            )
        masters = dict.fromkeys(span.master for span in topology.ranges) or {topology.server: None}
        known, self._shards = self._shards, {}
        for address in masters:
            existing = known.pop(address, None)
            self._shards[address] = existing or Shard(address, self._budget_s, self._max_pause_s)
        for removed in known.values():
            removed.close()
        first = next(iter(self._shards.values()))
        slots = [first] * REDIS_CLUSTER_HASH_SLOTS if topology.ranges else []  # a wrong node replies with MOVED
        for span in topology.ranges:
            slots[span.first : span.last + 1] = [self._shards[span.master]] * (span.last + 1 - span.first)
        self._slots, self._error = slots, ""
