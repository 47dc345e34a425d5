"""The servers of a store: who keeps a key, how long it is waited for, and who is left alone for a while.

Whatever goes wrong is no answer, by the end of the budget at the latest. A server that says nothing costs one budget;
after that its breaker is open and it costs nothing. The servers are looked at when the first question comes, and again,
in the background, when it turns out that they aren't as they were.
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

from paceline.cache.redis.address import Address
from paceline.cache.redis.look import View, look
from paceline.cache.redis.wire import Question, Refusal, Reply, Wire
from paceline.nouns.errors import InvalidRequest
from paceline.nouns.workers import CacheTier
from paceline.runtime.breaker import Breaker, BreakerState
from paceline.runtime.complaints import Complaints

BUDGET_S = 0.2
LOOK_S = 2.0
FIRST_PAUSE_S, MAX_PAUSE_S = 1.0, 60.0
_MOVED = ("MOVED", "ASK", "READONLY", "CLUSTERDOWN")  # begin what a Cluster answers after a change

log = logging.getLogger(__name__)


class Traffic(Enum):
    """What is asked in threads of its own, so that what is small waits for no large value, and reading for no writing.

    The number is of threads, and so of connections to each server.
    """

    SMALL = 8
    READ = 4
    WRITE = 2


@dataclass(slots=True)
class ShardCounts:
    """What happened since the start, for the metrics."""

    round_trips: int = 0
    failed: int = 0  # of them, without an answer in time
    refused: int = 0  # commands answered with an error
    skipped: int = 0  # questions not asked, since nobody was there or a breaker open


class Shard:
    """One server and the connections to it."""

    def __init__(self, address: Address, budget_s: float, max_pause_s: float) -> None:
        self.address = address
        self.breaker = Breaker(patience_s=budget_s, first_pause_s=FIRST_PAUSE_S, max_pause_s=max_pause_s)
        self.heard_at = -math.inf
        self._idle: list[Wire] = []  # each thread takes one at most, so there are never more than threads

    def ask(self, question: Question, deadline: float) -> list[Reply]:
        """Blocks, so it's for threads. Raises OSError."""
        try:
            wire = self._idle.pop()
        except IndexError:
            return self._asked(self.address.connect(deadline), question, deadline)
        try:
            return self._asked(wire, question, deadline)
        except ConnectionError:  # closed while it was idle, as when a server starts anew, and with it the others
            self.close()
            return self._asked(self.address.connect(deadline), question, deadline)

    def _asked(self, wire: Wire, question: Question, deadline: float) -> list[Reply]:
        try:
            replies = wire.ask(question, deadline)
        except BaseException:
            wire.close()
            raise
        self.heard_at = time.monotonic()  # here, so that an event loop that is late is not taken for a silent server
        self._idle.append(wire)
        return replies

    def close(self) -> None:
        """Close what is idle."""
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()


class Shards:
    """All servers of a URL.

    Args:
        url: see ``address.FORMS``; a Cluster's may name any of its servers.
        budget_s: how long any question may take, from its asking to the last answer.
        max_pause_s: how long a server that doesn't answer is left alone, at most.
        purpose: begins its lines in the log.
    """

    def __init__(
        self, url: str, *, budget_s: float = BUDGET_S, max_pause_s: float = MAX_PAUSE_S, purpose: str = "cache"
    ) -> None:
        self.counts = ShardCounts()
        self._budget_s, self._max_pause_s, self._purpose = budget_s, max_pause_s, purpose
        self._complain = Complaints(log)
        self._shards: dict[Address, Shard] = {}
        self._slots: list[Shard] = []  # by slot; empty without a Cluster
        self._lanes = {lane: ThreadPoolExecutor(lane.value, f"redis {lane.name.lower()}") for lane in Traffic}
        self._looking: asyncio.Task[None] | None = None
        self._look_at, self._pause_s = -math.inf, FIRST_PAUSE_S
        self._seeds: list[Address] = []  # empty when closed
        self._place, self._trouble = "", "being looked for"
        try:
            self._seeds.append(Address.parse(url, purpose))
            self._place = str(self._seeds[0])
        except InvalidRequest as error:
            self._trouble = str(error)
            log.warning("%s; going on without Redis", error)

    async def start(self) -> bool:
        """Look at the servers and say what is wrong with them. False: there are none to use yet."""
        self._look()
        if self._looking is not None:
            await self._looking
        return bool(self._shards)

    def state(self) -> CacheTier:
        """See Store."""
        if not self._shards:
            self._look()
        silent = [str(shard.address) for shard in self._shards.values() if not shard.breaker.closed]
        return CacheTier("redis", self._place, self._trouble or f"no answer of {', '.join(silent)}" * bool(silent))

    async def ask(
        self, lane: Traffic, keys: Sequence[bytes], question: Callable[[Sequence[bytes]], Question]
    ) -> list[Reply]:
        """One answer for each key, by one round trip to each server that keeps some, at once; None if there's none.

        Args:
            question: makes what is asked about some of the keys; it gets one reply for each.
        """
        deadline = time.monotonic() + self._budget_s
        replies: list[Reply] = [None] * len(keys)
        if not self._shards:
            self._look()
            self.counts.skipped += 1
            return replies

        async def fill(shard: Shard, some: Sequence[int]) -> None:
            answers = await self._answers(shard, lane, question([keys[place] for place in some]), deadline)
            for place, answer in zip(some, answers, strict=False):
                replies[place] = answer

        await asyncio.gather(*(fill(*each) for each in self._keepers(keys).items()))
        return replies

    async def close(self) -> None:
        """Returns when no thread is left, which takes a budget at most."""
        self._seeds = []
        if self._looking is not None:
            await self._looking
        shards, self._shards, self._slots = self._shards, {}, []
        for lane in self._lanes.values():
            await asyncio.to_thread(lane.shutdown)
        for shard in shards.values():
            shard.close()

    def _keepers(self, keys: Sequence[bytes]) -> dict[Shard, Sequence[int]]:
        """Who keeps which of them, by their places among the keys."""
        if not self._slots and keys:
            return {next(iter(self._shards.values())): range(len(keys))}
        places: dict[Shard, list[int]] = {}
        for place, key in enumerate(keys):
            places.setdefault(self._slots[key_slot(key)], []).append(place)
        return dict(places)

    async def _answers(self, shard: Shard, lane: Traffic, question: Question, deadline: float) -> list[Reply]:
        """Empty if there are none."""
        asked = time.monotonic()
        if not self._seeds or not shard.breaker.allows(lane.name, asked):
            self.counts.skipped += 1
            return []
        self.counts.round_trips += 1
        try:
            # A thread that is late ends by itself. What it still writes may be of buffers that have changed since: the
            # record's checksum tells.
            async with asyncio.timeout(deadline - asked):
                loop = asyncio.get_running_loop()
                replies = await loop.run_in_executor(self._lanes[lane], shard.ask, question, deadline)
        except OSError as error:
            self._failed(shard, asked, error)
            return []
        shard.breaker.answered()
        for reply in replies:
            if isinstance(reply, Refusal):
                self._refused(shard, reply)
        return [None if isinstance(reply, Refusal) else reply for reply in replies]

    def _failed(self, shard: Shard, asked: float, error: OSError) -> None:
        self.counts.failed += 1
        self._complain("%s: %s: %s", self._purpose, shard.address, str(error) or "no answer in time")
        # Where others were answered in the meantime, there was only too much to do.
        if shard.heard_at < asked and shard.breaker.state is not BreakerState.OPEN:
            shard.breaker.fail(time.monotonic())
        if self._slots:
            self._look()

    def _refused(self, shard: Shard, reply: Refusal) -> None:
        self.counts.refused += 1
        if reply.text.startswith(_MOVED):
            self._look()
        else:
            self._complain("%s: %s refuses: %s", self._purpose, shard.address, reply.text)

    def _look(self) -> None:
        """Look at the servers in the background, unless that is being done or was done just now."""
        now = time.monotonic()
        if self._seeds and now >= self._look_at and (self._looking is None or self._looking.done()):
            self._look_at = math.inf
            self._looking = asyncio.create_task(self._find(), name="look at Redis")

    async def _find(self) -> None:
        seed, addresses = self._seeds[0], dict.fromkeys([*self._seeds, *self._shards])
        try:
            async with asyncio.timeout(LOOK_S):
                self._see(await asyncio.to_thread(look, addresses, time.monotonic() + LOOK_S))
            self._pause_s = FIRST_PAUSE_S
        except OSError as error:
            self._trouble = str(error) or "no answer in time"
            self._complain("%s: %s: %s; going on without", self._purpose, seed, self._trouble)
            self._pause_s = min(2 * self._pause_s, self._max_pause_s)
        self._look_at = time.monotonic() + self._pause_s

    def _see(self, view: View) -> None:
        """Take a view for true. Servers that are still there keep connections and breakers."""
        for warning in view.warnings:
            log.log(
                logging.DEBUG if self._shards else logging.WARNING, "%s: %s: %s", self._purpose, view.server, warning
            )
        masters = dict.fromkeys(each.master for each in view.ranges) or {view.server: None}
        known, self._shards = self._shards, {}
        for address in masters:
            same = known.pop(address, None)
            self._shards[address] = same or Shard(address, self._budget_s, self._max_pause_s)
        for gone in known.values():
            gone.close()
        first = next(iter(self._shards.values()))
        slots = [first] * REDIS_CLUSTER_HASH_SLOTS if view.ranges else []  # whoever is asked wrongly says so
        for each in view.ranges:
            slots[each.first : each.last + 1] = [self._shards[each.master]] * (each.last + 1 - each.first)
        self._slots, self._trouble = slots, ""
