"""The Redis index through which routers share prompt placements."""

from contextlib import aclosing
from dataclasses import replace
from itertools import count

from paceline.router.affinity_index import AffinityIndex

from tests.support import redis_servers
from tests.support.waiting import PATIENCE_S, until
from tests.unit.router.router_kit import ask, cluster, collect, tokens_of
from tests.unit.router.router_workers import ScriptedVerifier

LONG = (97, 98, 99, 100) * 150


async def test_the_longest_prefix_is_found_only_by_its_tenant() -> None:
    async with (
        redis_servers.redis_server() as server,
        aclosing(AffinityIndex(server.url, budget_s=PATIENCE_S)) as index,
    ):
        await index.start()
        index.record("a", LONG, "far:1")
        await until(lambda: index.lookup("a", LONG))
        assert await index.lookup("a", (*LONG, 1)) == {"far:1": 576}
        assert await index.lookup("a", (*LONG[:400], *[1] * 300)) == {"far:1": 384}
        assert await index.lookup("b", LONG) == {}


async def test_a_router_reads_and_writes_the_index() -> None:
    first, second, tenants = ScriptedVerifier(), ScriptedVerifier(), map(str, count())
    async with (
        redis_servers.redis_server() as server,
        aclosing(AffinityIndex(server.url, budget_s=PATIENCE_S)) as other,
        cluster([first, second], affinity_redis=server.url) as router,
    ):
        await other.start()

        async def recorded() -> bool:  # retried, because a slow machine may exceed the router's Redis budget
            await collect(router, replace(ask(1), tokens=LONG, tenant="own"))
            return bool(await other.lookup("own", LONG))

        async def followed() -> bool:
            tenant = next(tenants)
            other.record(tenant, LONG, second.address)
            await until(lambda: other.lookup(tenant, LONG))
            await collect(router, replace(ask(1), tokens=LONG, tenant=tenant))
            return bool(second.opened)

        await until(recorded)
        second, first = sorted((first, second), key=lambda verifier: verifier.opened)
        assert await other.lookup("own", LONG) == {first.address: 576}
        assert not second.opened
        await until(followed)


async def test_an_unreachable_index_fails_no_request(dead_address: str) -> None:
    async with cluster([ScriptedVerifier(), ScriptedVerifier()], affinity_redis=f"redis://{dead_address}") as router:
        assert len(tokens_of(await collect(router, replace(ask(3), tokens=LONG)))) == 3
