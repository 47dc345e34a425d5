"""The choices of a request open their sessions one at a time."""

import asyncio
from typing import Any

import httpx
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN

from tests.support.waiting import bounded, until
from tests.unit.router.router_kit import PROMPT, ask, cluster, collect
from tests.unit.router.router_workers import ScriptedVerifier


async def test_a_wide_request_does_not_flood_the_verifier() -> None:
    gate, held = asyncio.Event(), []

    class Holding(ScriptedVerifier):
        async def Open(self, request: Any, context: Any) -> Any:  # noqa: N802
            if request.tenant != "other":
                held.append(request.session_id)
                await gate.wait()
            return await super().Open(request, context)

    async with (
        cluster([Holding()]) as router,
        httpx.AsyncClient(transport=httpx.ASGITransport(http_app(router, OPEN)), base_url="http://router") as client,
    ):
        wide = asyncio.ensure_future(client.post("/v1/completions", json={"prompt": PROMPT, "n": 4}))
        await until(lambda: held)
        await collect(router, ask(2, tenant="other"))
        assert len(held) == 1
        gate.set()
        assert len((await bounded(wide)).json()["choices"]) == 4
