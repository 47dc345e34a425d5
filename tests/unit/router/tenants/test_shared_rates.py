"""Rate limits hold across routers, through a real Redis."""

import asyncio
import hashlib
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import Overloaded
from paceline.router.tenants.rate_limit import RateLimit
from paceline.router.tenants.shared_rates import SharedRates

from tests.support.redis_servers import redis_client, run_command, state_server
from tests.support.waiting import PATIENCE_S
from tests.unit.router.routes.kit import complete, key_of, router, verifiers


@pytest.fixture
async def fleet():
    """One key on three routers. Only the test moves their clock and flushes their charges."""
    async with state_server() as redis, redis_client(redis.url) as client, AsyncExitStack() as stack:
        fleet = SimpleNamespace(now=1.8e9, redis=redis, client=client)
        config = RouterConfig(state_redis=redis.url, rate_limit_timeout_s=PATIENCE_S)
        fleet.stores = [SharedRates(config, lambda: fleet.now) for _ in range(3)]
        fleet.rates = [RateLimit(10, 600, lambda: fleet.now) for _ in range(3)]
        for store, rate in zip(fleet.stores, fleet.rates, strict=True):
            stack.push_async_callback(store.close)
            await store.client.start()
            rate.share(store, "digest")
        yield fleet


async def num_admitted(rates):
    results = await asyncio.gather(*(rate.acquire() for rate in rates), return_exceptions=True)
    assert all(result is None or isinstance(result, Overloaded) for result in results)
    return results.count(None)


async def test_a_burst_on_three_routers_gets_one_allowance_and_refusals_cost_nothing(fleet):
    assert await num_admitted(fleet.rates * 20) == 10
    fleet.now += 30
    assert await num_admitted(fleet.rates * 20) == 5
    fleet.now += 3600
    assert await num_admitted(fleet.rates * 20) == 10


async def test_tokens_are_sent_together_and_delay_requests_on_other_routers(fleet):
    for _ in range(900):
        fleet.rates[0].charge(1)
    await fleet.stores[0].flush()
    assert fleet.stores[0].client.counts.round_trips == 1
    with pytest.raises(Overloaded, match=r"600 tokens per minute; retry after 30\.1 s"):
        await fleet.rates[1].acquire()


async def test_usage_outlives_an_eviction_and_a_new_limit(fleet):
    first, second, third = fleet.rates
    assert sum([await num_admitted([first]) for _ in range(6)]) == 6
    await run_command(fleet.client, "FLUSHALL", "SYNC")
    await first.acquire()
    assert await num_admitted([second] * 10) == 3
    for rate in fleet.rates:
        rate.set_limits(15, None)
    await second.acquire()
    assert await num_admitted([third] * 10) == 4


async def test_routers_count_alone_while_redis_refuses_writes_and_then_catch_up(fleet):
    first, second, _ = fleet.rates
    await first.acquire()
    await run_command(fleet.client, "CONFIG", "SET", "min-replicas-to-write", "1")
    assert await num_admitted([first] * 20) == 9
    await run_command(fleet.client, "CONFIG", "SET", "min-replicas-to-write", "0")
    fleet.now += 12
    await first.acquire()
    assert await num_admitted([second] * 10) == 1


async def test_routers_share_a_limit_without_storing_the_key(tmp_path):
    async with state_server() as redis, redis_client(redis.url) as client, verifiers() as workers:
        settings = {"state_redis": redis.url, "rate_limit_timeout_s": PATIENCE_S}
        settings["tenants"] = {"acme": {"requests_per_minute": 1}}
        async with router(tmp_path, workers, **settings) as first, router(tmp_path, workers, **settings) as second:
            responses = await asyncio.gather(*(complete(each, "acme", model="big") for each in (first, second)))
        assert sorted(response.status_code for response in responses) == [200, 429]
        (name,) = await run_command(client, "KEYS", "paceline-rates:*")
    key = key_of("acme").encode()
    assert key not in name
    assert hashlib.sha256(key).hexdigest()[:16] not in name.decode()
