"""A set-up in which routers could not behave as one is refused, and what 0.6.0 kept in the cache's Redis moves."""

import asyncio
from contextlib import ExitStack

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.client import RedisClient, RedisFull
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.common.types.requests import Budget
from paceline.router.serve.checks import check_config
from paceline.router.serve.sole_router import sole_router
from paceline.router.state_server import state_client
from paceline.router.state_stores import redis_stores, start_stores
from paceline.router.tenants.auth import OPEN
from paceline.router.tenants.budgets.former_store import RECHECK_INTERVAL_S, former_stores
from paceline.router.tenants.budgets.ledger import BudgetLedger
from paceline.router.tenants.budgets.redis_store import RedisCounters
from paceline.router.tenants.storage import TenantStorage

from tests.support.redis_servers import redis_client, redis_server, run_command, state_server
from tests.support.waiting import PATIENCE_S


def config(**settings):
    return RouterConfig(verifiers=("127.0.0.1:1",), budget_timeout_s=PATIENCE_S, **settings)


async def check(**settings):
    await asyncio.to_thread(check_config, config(**settings))


async def test_several_replicas_need_the_server_but_it_may_still_be_starting(tmp_path):
    with pytest.raises(InvalidRequest, match=r"state_redis.*replicas is 2"):
        await check(replicas=2)
    await check(replicas=2, state_redis=f"unix://{tmp_path}/s")


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-lru"])
async def test_a_server_that_evicts_is_refused_at_start_up_and_by_a_router_that_is_running(policy):
    async with redis_server("--maxmemory-policy", policy) as server, redis_client(server.url) as admin:
        with pytest.raises(InvalidRequest, match=f"noeviction, got {policy}"):
            await check(state_redis=server.url)
        client = state_client(config(state_redis=server.url), "budgets", PATIENCE_S)
        with pytest.raises(Unavailable):
            await client.execute_or_raise([("SET", "key", "value")])
        assert policy in client.state().trouble
        await client.close()
        assert await run_command(admin, "DBSIZE") == 0


async def test_the_caches_server_is_refused_under_any_name(tmp_path):
    async with state_server() as state, redis_server() as cache:
        (tmp_path / "s").symlink_to(state.url.removeprefix("unix://"))
        for url in (state.url, f"{state.url}?db=1", f"unix://{tmp_path}/s"):
            with pytest.raises(InvalidRequest, match="also the cache's server"):
                await check(state_redis=state.url, affinity_redis=url)
        await check(state_redis=state.url, affinity_redis=cache.url)


async def test_a_fleets_router_is_refused_budgets_that_would_end_with_it(tmp_path):
    (keys := tmp_path / "keys").touch(0o600)
    keys.write_text("key-of-ada: {tenant: ada, tokens_per_month: 10}")
    settings = {
        "api_keys_file": str(keys),
        "budget_state_folder": "/dev/shm/unused",
        "affinity_redis": "redis://[::1]:1",
    }
    with pytest.raises(InvalidRequest, match=r"budgets will reset.*set state_redis"):
        await check(**settings)
    await check(**settings, state_redis="redis://[::1]:2")


async def test_a_second_router_without_the_server_is_refused_until_the_first_has_stopped():
    async with redis_server() as redis:

        async def start(stack, address, name="one"):
            settings = config(registry={"redis": redis.url, "name": name})
            await asyncio.to_thread(stack.enter_context, sole_router(settings, address))

        with ExitStack() as first:
            await start(first, "first:8000")
            await start(first, "first:8000")  # as after a restart
            await start(first, "second:8000", name="another cluster")
            with pytest.raises(InvalidRequest, match=r"state_redis.*running at first:8000"):
                await start(first, "second:8000")
        with ExitStack() as second:
            await start(second, "second:8000")


async def test_a_full_server_is_told_from_one_that_is_down():
    async with state_server() as server, redis_client(server.url) as client:
        assert await client.execute_or_raise([("GET", "missing")]) == [None]
        await run_command(client, "CONFIG", "SET", "maxmemory", "1")
        for command in (("SET", "key", "value"), ("EVAL", "redis.call('SET', KEYS[1], 1)", 1, "key")):
            with pytest.raises(RedisFull, match="is full"):
                await client.execute_or_raise([command])
        await server.stop()
        with pytest.raises(Unavailable, match="does not answer"):
            await client.execute_or_raise([("GET", "key")])


async def test_usage_moves_from_the_former_server_which_gets_none_of_other_tenants():
    now, budget = 1_800_000_000.0, Budget("tokens", "month", 100)
    async with redis_server() as cache, state_server() as state, redis_client(cache.url) as admin:
        settings = config(affinity_redis=cache.url, state_redis=state.url)

        def ledger(url, *others):
            return BudgetLedger([RedisCounters(RedisClient(url, budget_s=PATIENCE_S), "default"), *others], lambda: now)

        async def spend(router, tenant, tokens):
            router.charge(tenant, tokens=tokens, responses=1)
            assert not await router.sync(tenant)
            return budget.limit - router.remaining(tenant, budget)

        old, new, later = ledger(cache.url), ledger(state.url, *former_stores(settings)), ledger(state.url)
        await spend(old, "early", 10)
        assert [await spend(router, "early", 1) for router in (new, old, new)] == [11, 12, 13]
        await spend(new, "late", 5)
        assert await run_command(admin, "KEYS", "*late*") == []
        await spend(old, "late", 20)
        now += RECHECK_INTERVAL_S
        assert await spend(new, "late", 0) == 25
        month_s, keys = 31 * 86_400, await run_command(admin, "KEYS", "*")
        now += month_s
        assert [await spend(new, "late", 1) for _ in range(2)] == [1, 2]
        assert sorted(await run_command(admin, "KEYS", "*")) == sorted(keys), "it is not used in the next month"
        now -= month_s
        await cache.stop()
        assert await spend(new, "early", 1) == 14
        assert [await spend(later, tenant, 0) for tenant in ("early", "late")] == [14, 25]
        for router in (old, new, later):
            await router.close()


async def test_a_receipt_in_the_former_server_is_redeemed_once(tmp_path):
    async with redis_server() as cache, state_server() as state, redis_client(cache.url) as admin:
        await run_command(admin, "SET", "paceline-receipts-v1:old", "receipt")
        shared = {"affinity_redis": cache.url, "state_redis": state.url}
        routers = [TenantStorage(config(budget_state_folder=str(tmp_path / name), **shared), OPEN) for name in "ab"]
        await routers[0].receipts.put({"new": b"another"})
        assert [await routers[1].receipts.get(key) for key in ("old", "new")] == [b"receipt", b"another"]
        assert [await router.receipts.claim("old-stream") for router in routers] == [True, False]
        assert await run_command(admin, "DBSIZE") == 1
        for router in routers:
            await router.close()


@pytest.mark.parametrize("feature", ["guardrails", "routes"])
async def test_guardrail_state_and_routes_are_copied_from_the_former_server_once(feature):
    async with state_server() as former, state_server() as state:
        (old,) = redis_stores(config(state_redis=former.url), feature, budget_s=PATIENCE_S)
        await old.client.start()
        settings = config(affinity_redis=former.url, state_redis=state.url)
        (new,) = redis_stores(settings, feature, budget_s=PATIENCE_S)
        for value in (b"before the upgrade", b"outdated"):
            await old.write({"entry": value}, ())
            await start_stores(settings, [new])
            assert await new.read(["entry"]) == {"entry": b"before the upgrade"}
        for store in (old, new):
            await store.client.close()
