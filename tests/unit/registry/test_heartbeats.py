"""Workers found through a real Redis, and what a router makes of it."""

from __future__ import annotations

import asyncio

import pytest
from paceline.config.common import RedisRegistry
from paceline.config.draft import DraftConfig
from paceline.config.router import RouterRegistry
from paceline.drafters.ngram import NgramDrafter
from paceline.registry.heartbeats import HeartbeatRegistry, announce
from paceline.router.metrics import RouterMetrics
from paceline.runtime.trust import OPEN, Trust
from paceline.telemetry.series import Book
from paceline.types.workers import Member, Side

from tests.redis_servers import reaching, serving, tell
from tests.unit.draft.draft_service_kit import served
from tests.unit.router.router_kit import ask, cluster, collect
from tests.unit.router.router_workers import ScriptedDraft, ScriptedVerifier
from tests.waiting import FOREVER_S, until

ONE = Member(Side.DRAFT, "pod:7")


async def lists(roster: HeartbeatRegistry, *members: Member) -> None:
    async def listed() -> bool:
        return await roster.read() == frozenset(members)

    await until(listed, str(members))


async def test_heartbeats_report_joining_draining_and_exit() -> None:
    async with serving() as server, reaching(server.url) as shards, served(NgramDrafter()) as worker:
        config = DraftConfig(advertise_host="pod", registry=RedisRegistry(redis=server.url))
        roster = HeartbeatRegistry(shards, "default", OPEN)
        beating = asyncio.create_task(announce(config, OPEN, Side.DRAFT, worker.service, 7))
        await lists(roster, ONE)
        assert [left async for left in worker.service.drain()] == [0]
        await lists(roster, Member(Side.DRAFT, "pod:7", draining=True))
        beating.cancel()
        await asyncio.gather(beating, return_exceptions=True)
        await lists(roster)


async def test_a_dead_workers_entry_expires() -> None:
    async with serving() as server, reaching(server.url) as shards:
        roster = HeartbeatRegistry(shards, "a", OPEN)
        await roster.put(ONE, {}, ttl_s=0.01)
        await lists(roster)
        assert await tell(shards, "DBSIZE") == 0


async def test_unsigned_entries_and_those_of_other_clusters_are_ignored(caplog: pytest.LogCaptureFixture) -> None:
    trust = Trust("the-token-of-a-cluster")
    async with serving() as server, reaching(server.url) as shards:
        await HeartbeatRegistry(shards, "a", OPEN).put(Member(Side.DRAFT, "thief:1"), {}, FOREVER_S)
        await HeartbeatRegistry(shards, "b", trust).put(Member(Side.DRAFT, "neighbour:1"), {}, FOREVER_S)
        roster = HeartbeatRegistry(shards, "a", trust)
        await roster.put(Member(Side.DRAFT, "newer:1"), {"side": "prefill"}, FOREVER_S)
        await roster.put(ONE, {}, FOREVER_S)
        assert await roster.read() == frozenset({ONE})
    assert "isn't signed with this cluster's token" in caplog.text


async def test_a_redis_that_is_gone_is_no_empty_list() -> None:
    async with serving() as server, reaching(server.url) as shards:
        server.kill_now()
        await server.ended()
        assert await HeartbeatRegistry(shards, "a", OPEN).read() is None


async def test_a_router_pairs_with_who_joins_and_forgets_only_who_is_neither_listed_nor_reached() -> None:
    draft = ScriptedDraft()
    async with (
        serving() as server,
        reaching(server.url) as shards,
        cluster([ScriptedVerifier()], registry=RouterRegistry(redis=server.url)) as router,
    ):
        metrics, roster = RouterMetrics(Book(), "none"), HeartbeatRegistry(shards, "default", OPEN)
        metrics.watch(router)
        for address in (await draft.start(), "127.0.0.1:1"):
            await roster.put(Member(Side.DRAFT, address), {}, FOREVER_S)
        await until(lambda: sorted(each.up for each in router.snapshot().workers) == [False, True, True])
        await tell(shards, "FLUSHALL")
        await until(lambda: len(router.snapshot().workers) == 2)
        await collect(router, ask())
        await until(lambda: draft.opened)
        assert draft.address in metrics.pages()["/metrics"]()
        await draft.kill()
        await until(lambda: len(router.snapshot().workers) == 1)
        assert draft.address not in metrics.pages()["/metrics"]()
