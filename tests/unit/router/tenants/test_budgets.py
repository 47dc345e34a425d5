"""Budgets hold across routers and restarts, through a real Redis or a shared folder."""

import asyncio
from contextlib import AsyncExitStack
from datetime import datetime

import pytest
from paceline.common.redis_client.client import RedisClient
from paceline.common.types.errors import BudgetExceeded
from paceline.common.types.requests import Budget
from paceline.router.tenants.budgets.file_store import SqliteCounters
from paceline.router.tenants.budgets.ledger import BudgetLedger
from paceline.router.tenants.budgets.redis_store import RedisCounters
from paceline_client import AsyncClient, OverloadedError

from tests.support.redis_servers import redis_client, run_command, state_server
from tests.support.waiting import PATIENCE_S
from tests.unit.router.routes.kit import WITH_FALLBACK, complete, key_of, router, verifiers

TOKENS_PER_REQUEST = 7  # three of the prompt and four of the output


def at(time):
    return datetime.fromisoformat(f"{time}+00:00").timestamp()


@pytest.mark.parametrize("shared_by", ["folder", "redis"])
@pytest.mark.parametrize("num_clients", [1, 6])
async def test_three_routers_and_a_restart_exceed_a_budget_only_by_the_requests_in_flight(
    tmp_path, shared_by, num_clients
):
    limit, used = 40 * TOKENS_PER_REQUEST, 0
    tenants = {"acme": {"tokens_per_month": limit}, "other": {"tokens_per_month": limit}}
    async with verifiers() as workers, AsyncExitStack() as stack:
        url = (await stack.enter_async_context(state_server())).url if shared_by == "redis" else ""

        async def start(name, exits):
            # With Redis, each router is a new pod that has its own folder.
            settings = {"state_redis": url, "budget_state_folder": str(tmp_path / (name if url else "shared"))}
            return await exits.enter_async_context(router(tmp_path, workers, WITH_FALLBACK, tenants, **settings))

        async def spend(routers, first, max_requests):
            nonlocal used
            for index in range(first, first + max_requests):
                response = await complete(routers[index % 3], "acme")
                if response.status_code != 200:
                    return response.status_code
                used += response.json()["usage"]["total_tokens"]
            return 200

        async with AsyncExitStack() as exits:
            assert await spend([await start(name, exits) for name in "abc"], 0, 20) == 200
        routers = [await start(name, stack) for name in "def"]
        statuses = await asyncio.gather(*(spend(routers, first, 40) for first in range(num_clients)))
        assert set(statuses) == {429}
        assert limit <= used <= limit + (num_clients - 1) * TOKENS_PER_REQUEST
        assert (await complete(routers[0], "other")).status_code == 200


async def test_a_spent_budget_gets_a_429_with_its_reset_time_and_no_fallback(tmp_path):
    tenants = {"acme": {"responses_per_month": 1, "max_output_tokens": 3}}
    async with verifiers() as (big, small), router(tmp_path, (big, small), WITH_FALLBACK, tenants) as served:
        assert (await complete(served, "acme", prompt="a" * 5000)).status_code == 400  # costs nothing
        body = (await complete(served, "acme", max_tokens=100)).json()
        assert (body["usage"]["completion_tokens"], body["choices"][0]["finish_reason"]) == (3, "length")
        refused = await complete(served, "acme")
        error, reset = refused.json()["error"], refused.headers["x-paceline-budget-reset"]
        assert (refused.status_code, error["code"], small.opened) == (429, "insufficient_quota", 0)
        assert reset.endswith("-01T00:00:00Z")
        assert f"monthly budget of 1 responses, which resets at {reset}" in error["message"]
        async with AsyncClient(served.address, api_key=key_of("acme")) as client:
            with pytest.raises(OverloadedError, match=reset) as raised:
                await client.generate("abc", model="big")
        assert 0 < raised.value.retry_after_s <= int(refused.headers["retry-after"])


async def test_budgets_reset_at_midnight_utc_and_the_latest_reset_is_reported(tmp_path):
    now = at("2028-02-27T23:59:30")
    ledger = BudgetLedger([SqliteCounters(tmp_path, PATIENCE_S)], lambda: now)
    budgets = (Budget("tokens", "day", 10), Budget("tokens", "month", 20))
    for reset, wait_s in (("2028-02-28T00:00:00Z", 30), ("2028-03-01T00:00:00Z", 2 * 86_400)):
        ledger.charge("acme", tokens=9, responses=50)
        await ledger.check("acme", budgets)
        ledger.charge("acme", tokens=1, responses=0)
        with pytest.raises(BudgetExceeded) as raised:
            await ledger.check("acme", budgets)
        assert (raised.value.reset_time, raised.value.retry_after_s) == (reset, wait_s)
        now += wait_s
    await ledger.check("acme", budgets)
    await ledger.close()


async def test_a_router_restores_what_redis_lost_including_the_usage_of_a_dead_router():
    async with state_server() as server, redis_client(server.url) as client:
        stores = (RedisCounters(RedisClient(server.url, budget_s=PATIENCE_S), "default") for _ in range(3))
        dead, survivor, new = (BudgetLedger([store], lambda: at("2027-01-01T12:00")) for store in stores)
        dead.charge("acme", tokens=10, responses=1)
        await dead.sync("acme")
        await dead.close()
        await survivor.sync("acme")
        await run_command(client, "FLUSHALL", "SYNC")
        await survivor.sync("acme")
        with pytest.raises(BudgetExceeded):
            await new.check("acme", [Budget("tokens", "day", 10)])
        await survivor.close()
        await new.close()


async def test_without_a_store_a_router_counts_alone_and_says_so(tmp_path):
    (tmp_path / "budgets").write_text("not a folder")
    async with verifiers() as workers, router(tmp_path, workers, tenants={"a": {"responses_per_month": 1}}) as served:
        assert [(await complete(served, "a", model="big")).status_code for _ in range(2)] == [200, 429]
        assert served.router.stats()["unavailable_budget_stores"] == ["folder"]
