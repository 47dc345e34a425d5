"""Routers that tell each other where prompts went."""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import replace
from itertools import count

from paceline.router.placements import Placements

from tests import redis_servers
from tests.unit.router.router_kit import ask, cluster, collect, tokens_of
from tests.unit.router.router_workers import ScriptedVerifier
from tests.waiting import PATIENCE_S, until

LONG = (97, 98, 99, 100) * 150


async def test_the_longest_beginning_is_found_by_its_tenant_alone() -> None:
    async with redis_servers.serving() as server, aclosing(Placements(server.url, budget_s=PATIENCE_S)) as index:
        await index.start()
        index.note("a", LONG, "far:1")
        await until(lambda: index.find("a", LONG))
        assert await index.find("a", (*LONG, 1)) == {"far:1": 576}
        assert await index.find("a", (*LONG[:400], *[1] * 300)) == {"far:1": 384}
        assert await index.find("b", LONG) == {}


async def test_a_router_follows_another_and_tells_where_it_went_itself() -> None:
    first, second, tenants = ScriptedVerifier(), ScriptedVerifier(), map(str, count())
    async with (
        redis_servers.serving() as server,
        aclosing(Placements(server.url, budget_s=PATIENCE_S)) as other,
        cluster([first, second], affinity_redis=server.url) as router,
    ):
        await other.start()

        async def told() -> bool:  # again and again: a slow machine may miss the router's budget
            await collect(router, replace(ask(1), tokens=LONG, tenant="own"))
            return bool(await other.find("own", LONG))

        async def followed() -> bool:
            tenant = next(tenants)
            other.note(tenant, LONG, second.address)
            await until(lambda: other.find(tenant, LONG))
            await collect(router, replace(ask(1), tokens=LONG, tenant=tenant))
            return bool(second.opened)

        await until(told)
        second, first = sorted((first, second), key=lambda verifier: verifier.opened)
        assert await other.find("own", LONG) == {first.address: 576}
        assert not second.opened
        await until(followed)


async def test_an_index_that_is_away_costs_no_answer() -> None:
    async with cluster([ScriptedVerifier(), ScriptedVerifier()], affinity_redis="redis://127.0.0.1:1") as router:
        assert len(tokens_of(await collect(router, replace(ask(3), tokens=LONG)))) == 3
