"""Requests and tokens a minute, by key."""

from __future__ import annotations

from pathlib import Path

import grpc
import httpx
import pytest
from paceline.config.router import RouterConfig
from paceline.router import auth
from paceline.router.http.app import http_app
from paceline.router.rates import RateLimit
from paceline.types.errors import Overloaded
from paceline.v1.generation_pb2 import GenerateRequest

from tests.unit.router.router_kit import cluster
from tests.unit.router.router_workers import ScriptedVerifier
from tests.unit.router.scripted_router import ScriptedRouter
from tests.unit.router.test_ingress_grpc import failure, served

KEY = {"authorization": "Bearer a-limited-key"}


def keys(requests: int | None, tokens: int | None) -> auth.Keys:
    """Whose clock stands still."""
    return auth.Keys({auth._digest("a-limited-key"): auth.Caller("a", rate=RateLimit(requests, tokens, lambda: 0.0))})


def test_a_debt_is_waited_off_and_idle_hours_save_no_more_than_a_minute() -> None:
    now = 0.0
    rate = RateLimit(2, 600, lambda: now)
    rate.admit()
    rate.charge(1199)
    with pytest.raises(Overloaded, match="its 600 tokens a minute; retry after 60 s"):
        rate.admit()
    now = 60.0
    rate.admit()
    now = 7200.0
    rate.admit()
    rate.admit()
    with pytest.raises(Overloaded, match="its 2 requests a minute; retry after 30 s"):
        rate.admit()


async def test_http_counts_prompt_and_answer_and_tells_what_is_left() -> None:
    async with cluster([ScriptedVerifier()]) as router:
        transport = httpx.ASGITransport(http_app(router, keys(10, 12), pages={"/metrics": str}, scraper="scraper"))
        async with httpx.AsyncClient(transport=transport, base_url="http://it", headers=KEY) as web:
            told = [await web.post("/v1/completions", json={"prompt": "abc", "max_tokens": 5}) for _ in range(3)]
            web.headers["authorization"] = "Bearer scraper"
            assert [(await web.get(path)).status_code for path in ("/metrics", "/v1/models")] == [200, 401]
    names = "x-ratelimit-remaining-requests", "x-ratelimit-remaining-tokens", "x-ratelimit-reset-tokens", "retry-after"
    assert [(each.status_code, *map(each.headers.get, names)) for each in told] == [
        (200, "9", "4", "40s", None),
        (200, "8", "0", "80s", None),
        (429, "8", "0", "80s", "25"),
    ]


async def test_grpc_does_the_same() -> None:
    async with served(ScriptedRouter(), keys(1, None)) as wire:
        call = wire.stub.Generate(GenerateRequest(text="x"), metadata=tuple(KEY.items()))
        assert [each async for each in call]
        assert (await call.trailing_metadata())["x-ratelimit-remaining-requests"] == "0"
        error = await failure(wire.stub.Generate(GenerateRequest(text="x"), metadata=tuple(KEY.items())))
    assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


def test_a_changed_file_fills_no_other_keys_bucket(tmp_path: Path) -> None:
    path, entry = tmp_path / "keys", "{}: {{tenant: a, tokens_per_minute: {}}}\n".format
    path.write_text(entry("first-key", 1) + entry("second-key", 1))
    before = auth._load(config := RouterConfig(api_keys_file=str(path)))
    for caller in before.values():
        caller.rate.charge(10**6)
    path.write_text(entry("first-key", 1) + entry("second-key", 5))
    after = auth._reload(config, before).values()
    assert [caller.rate.headers()["x-ratelimit-remaining-tokens"] for caller in after] == ["0", "5"]
