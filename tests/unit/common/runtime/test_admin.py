"""A worker's admin port: authentication, metrics and draining."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import pytest
from paceline.common.runtime.rpc.trust import OPEN, Trust
from paceline.common.runtime.worker.admin import admin_app
from paceline.drafters.lookups.drafter import NgramDrafter

from tests.support.waiting import FOREVER_S, bounded, until
from tests.unit.draft.draft_kit import opening
from tests.unit.draft.draft_service_kit import Cluster, served

TOKEN = "a-token-of-a-cluster"
MEMBER = {"authorization": f"Bearer {TOKEN}"}


@asynccontextmanager
async def administered(trust: Trust) -> AsyncIterator[tuple[Cluster, httpx.AsyncClient]]:
    """A draft worker with one session, and a client of its admin port."""
    async with served(NgramDrafter()) as worker:
        await worker.open(opening("s"))
        transport = httpx.ASGITransport(admin_app(worker.service, trust, FOREVER_S, {"/metrics": lambda: "some 1\n"}))
        async with httpx.AsyncClient(transport=transport, base_url="http://worker") as http:
            yield worker, http


async def test_drain_returns_after_the_last_session_ends() -> None:
    async with administered(Trust(TOKEN)) as (worker, http):
        assert (await http.get("/readyz")).status_code == 200
        drain = asyncio.create_task(http.post("/admin/drain", headers=MEMBER))
        await until(worker.service.draining.is_set, "the worker to be leaving")
        ready, healthy = await http.get("/readyz"), await http.get("/healthz")
        assert (ready.status_code, ready.json(), healthy.status_code) == (503, {"status": "leaving"}, 200)
        assert not drain.done()
        worker.worker.release("s", 1)
        response = await bounded(drain)
        assert (response.status_code, response.json()) == (200, {"sessions": 0})


async def test_metrics_are_public_without_a_scrape_token() -> None:
    async with administered(Trust(TOKEN)) as (_, http):
        response = await http.get("/metrics")
        assert (response.text, response.headers["content-type"]) == (
            "some 1\n",
            "text/plain; version=0.0.4; charset=utf-8",
        )


async def test_drain_timeout_is_reported_and_draining_continues() -> None:
    async with administered(Trust(TOKEN)) as (worker, http):
        response = await http.post("/admin/drain?timeout=0", headers=MEMBER)
        assert response.status_code == 504
        assert "sessions left after 0 s: 1; the worker is still draining" in response.json()["error"]["message"]
        worker.worker.release("s", 1)
        assert (await http.post("/admin/drain?timeout=0", headers=MEMBER)).status_code == 200


@pytest.mark.parametrize("timeout", ["soon", "-1", "nan", "1e9", ""])
async def test_invalid_drain_timeout_is_rejected(timeout: str) -> None:
    async with administered(Trust(TOKEN)) as (worker, http):
        response = await http.post("/admin/drain", params={"timeout": timeout}, headers=MEMBER)
        assert (response.status_code, response.json()["error"]["param"]) == (400, "timeout")
        assert not worker.service.draining.is_set()


@pytest.mark.parametrize(
    ("trust", "headers"),
    [(Trust(TOKEN), {}), (Trust(TOKEN), {"authorization": f"Bearer {TOKEN}x"}), (OPEN, {}), (OPEN, MEMBER)],
    ids=["no token", "a wrong one", "a cluster without", "a cluster without, but a token"],
)
async def test_drain_requires_the_cluster_token(trust: Trust, headers: dict[str, str]) -> None:
    async with administered(trust) as (worker, http):
        assert (await http.post("/admin/drain", headers=headers)).status_code == 401
        assert not worker.service.draining.is_set()
        assert (await http.get("/readyz")).status_code == 200


async def test_the_metrics_token_opens_metrics_and_nothing_else() -> None:
    async with served(NgramDrafter()) as worker:
        transport = httpx.ASGITransport(admin_app(worker.service, Trust(TOKEN), 0, {"/metrics": str}, "scraper"))
        async with httpx.AsyncClient(transport=transport, base_url="http://worker") as http:
            scraper = {"authorization": "Bearer scraper"}
            assert [(await http.get("/metrics", headers=h)).status_code for h in ({}, scraper, MEMBER)] == [
                401,
                200,
                200,
            ]
            assert (await http.post("/admin/drain", headers=scraper)).status_code == 401
