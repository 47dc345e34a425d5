"""Per-key limits on requests and tokens per minute."""

import asyncio
from pathlib import Path

import grpc
import httpx
import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import Overloaded
from paceline.router.http.app import http_app
from paceline.router.tenants import auth
from paceline.router.tenants.rate_limit import RateLimit
from paceline.v1.generation_pb2 import GenerateRequest

from tests.support.waiting import until
from tests.unit.router.router_kit import cluster
from tests.unit.router.router_workers import ScriptedVerifier
from tests.unit.router.scripted_router import ScriptedRouter
from tests.unit.router.test_grpc_frontend import failure, served

KEY = {"authorization": "Bearer a-limited-key"}


def keys(requests: int | None, tokens: int | None) -> auth.Keys:
    """One rate-limited key, with a frozen clock."""
    return auth.Keys({auth._digest("a-limited-key"): auth.Caller("a", rate=RateLimit(requests, tokens, lambda: 0.0))})


def test_debt_is_waited_off_and_idling_earns_at_most_one_minute() -> None:
    now = 0.0
    rate = RateLimit(2, 600, lambda: now)
    rate.admit()
    rate.charge(1199)
    with pytest.raises(Overloaded, match="limit of 600 tokens per minute; retry after 60 s"):
        rate.admit()
    now = 60.0
    rate.admit()
    now = 7200.0
    rate.admit()
    rate.admit()
    with pytest.raises(Overloaded, match="limit of 2 requests per minute; retry after 30 s"):
        rate.admit()


async def test_http_charges_prompt_and_output_and_reports_the_remainder() -> None:
    async with cluster([ScriptedVerifier()]) as router:
        transport = httpx.ASGITransport(
            http_app(router, keys(10, 12), pages={"/metrics": str}, metrics_token="scraper")
        )
        async with httpx.AsyncClient(transport=transport, base_url="http://it", headers=KEY) as web:
            responses = [await web.post("/v1/completions", json={"prompt": "abc", "max_tokens": 5}) for _ in range(3)]
            web.headers["authorization"] = "Bearer scraper"
            assert [(await web.get(path)).status_code for path in ("/metrics", "/v1/models")] == [200, 401]
    names = "x-ratelimit-remaining-requests", "x-ratelimit-remaining-tokens", "x-ratelimit-reset-tokens", "retry-after"
    assert [(response.status_code, *map(response.headers.get, names)) for response in responses] == [
        (200, "9", "4", "40s", None),
        (200, "8", "0", "80s", None),
        (429, "8", "0", "80s", "25"),
    ]


async def test_grpc_enforces_and_reports_the_limit() -> None:
    async with served(ScriptedRouter(), keys(1, None)) as wire:
        call = wire.stub.Generate(GenerateRequest(text="x"), metadata=tuple(KEY.items()))
        assert [response async for response in call]
        assert (await call.trailing_metadata())["x-ratelimit-remaining-requests"] == "0"
        error = await failure(wire.stub.Generate(GenerateRequest(text="x"), metadata=tuple(KEY.items())))
    assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_reloading_keeps_usage_and_the_charges_of_running_requests(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    path.write_text("first-key: {tenant: a, tokens_per_minute: 1}")
    loaded = auth.load_keys(config := RouterConfig(api_keys_file=str(path)))
    running = loaded.caller("first-key").rate
    now = running.clock()
    running.clock = lambda: now
    running.charge(30)
    path.write_text("first-key: {tenant: a, tokens_per_minute: 100, tokens_per_day: 5}")
    watcher = asyncio.create_task(loaded.watch_file(config, interval_s=0.01))
    await until(lambda: running.tokens_per_minute == 100)
    running.charge(20)
    assert loaded.caller("first-key").rate.headers()["x-ratelimit-remaining-tokens"] == "50"
    assert loaded.tenants_with_budgets == {"a"}
    path.write_text("first-key: {tenant: a, tokens_per_minute: 2}")
    await until(lambda: running.tokens_per_minute == 2)
    watcher.cancel()
    assert running.headers()["x-ratelimit-reset-tokens"] == "60s"
