"""Worker discovery through a real Redis, and its use by a router."""

import asyncio

import pytest
from paceline.common.config.common import RedisRegistry
from paceline.common.config.draft import DraftConfig
from paceline.common.config.router import RouterRegistry
from paceline.common.runtime.rpc.trust import OPEN, Trust
from paceline.common.types.workers import Member, Side
from paceline.discovery.heartbeats import HeartbeatRegistry, announce
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.router.metrics import RouterMetrics
from paceline.telemetry.registry import MetricRegistry

from tests.support.redis_servers import redis_client, redis_server, run_command
from tests.support.waiting import FOREVER_S, until
from tests.unit.draft.draft_service_kit import served
from tests.unit.router.router_kit import ask, cluster, collect
from tests.unit.router.router_workers import ScriptedDraft, ScriptedVerifier

ONE = Member(Side.DRAFT, "pod:7")


async def until_listed(registry: HeartbeatRegistry, *members: Member) -> None:
    async def listed() -> bool:
        return await registry.read() == frozenset(members)

    await until(listed, str(members))


async def test_heartbeats_report_joining_draining_and_exit() -> None:
    async with redis_server() as server, redis_client(server.url) as client, served(NgramDrafter()) as worker:
        config = DraftConfig(advertise_host="pod", registry=RedisRegistry(redis=server.url))
        registry = HeartbeatRegistry(client, "default", OPEN)
        heartbeat = asyncio.create_task(announce(config, OPEN, Side.DRAFT, worker.service, 7))
        await until_listed(registry, ONE)
        assert [left async for left in worker.service.drain()] == [0]
        await until_listed(registry, Member(Side.DRAFT, "pod:7", draining=True))
        heartbeat.cancel()
        await asyncio.gather(heartbeat, return_exceptions=True)
        await until_listed(registry)


async def test_a_dead_workers_entry_expires() -> None:
    async with redis_server() as server, redis_client(server.url) as client:
        registry = HeartbeatRegistry(client, "a", OPEN)
        await registry.put(ONE, {}, ttl_s=0.01)
        await until_listed(registry)
        assert await run_command(client, "DBSIZE") == 0


async def test_unsigned_entries_and_those_of_other_clusters_are_ignored(caplog: pytest.LogCaptureFixture) -> None:
    trust = Trust("the-token-of-a-cluster")
    async with redis_server() as server, redis_client(server.url) as client:
        await HeartbeatRegistry(client, "a", OPEN).put(Member(Side.DRAFT, "thief:1"), {}, FOREVER_S)
        await HeartbeatRegistry(client, "b", trust).put(Member(Side.DRAFT, "neighbour:1"), {}, FOREVER_S)
        registry = HeartbeatRegistry(client, "a", trust)
        await registry.put(Member(Side.DRAFT, "newer:1"), {"side": "prefill"}, FOREVER_S)
        await registry.put(ONE, {}, FOREVER_S)
        assert await registry.read() == frozenset({ONE})
    assert "isn't signed with this cluster's token" in caplog.text


async def test_a_redis_outage_is_not_an_empty_list() -> None:
    async with redis_server() as server, redis_client(server.url) as client:
        server.kill_now()
        await server.ended()
        assert await HeartbeatRegistry(client, "a", OPEN).read() is None


async def test_a_router_uses_new_workers_and_removes_only_unlisted_unreachable_ones() -> None:
    draft = ScriptedDraft()
    async with (
        redis_server() as server,
        redis_client(server.url) as client,
        cluster([ScriptedVerifier()], registry=RouterRegistry(redis=server.url)) as router,
    ):
        metrics, registry = RouterMetrics(MetricRegistry(), "none"), HeartbeatRegistry(client, "default", OPEN)
        metrics.watch(router)
        for address in (await draft.start(), "127.0.0.1:1"):
            await registry.put(Member(Side.DRAFT, address), {}, FOREVER_S)
        await until(lambda: sorted(worker.up for worker in router.snapshot().workers) == [False, True, True])
        await run_command(client, "FLUSHALL")
        await until(lambda: len(router.snapshot().workers) == 2)
        await collect(router, ask())
        await until(lambda: draft.opened)
        assert draft.address in metrics.pages()["/metrics"]()
        await draft.kill()
        await until(lambda: len(router.snapshot().workers) == 1)
        assert draft.address not in metrics.pages()["/metrics"]()
