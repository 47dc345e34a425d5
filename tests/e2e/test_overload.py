"""A cluster with few places: who doesn't fit is told, while nothing ends, and nobody else notices."""

from __future__ import annotations

import asyncio

import httpx
import pytest
from paceline_client import AsyncClient, GenerateOptions, OverloadedError, Speculation

from tests.e2e.answers import PROMPT, options_of
from tests.e2e.conftest import MAX_SESSIONS, MAX_WAITING
from tests.e2e.hosting import ENDLESS, Hosted, on_failure
from tests.waiting import PATIENCE_S, until

pytestmark = pytest.mark.e2e

SOME = 32  # tokens


def plain(tokens: int) -> GenerateOptions:
    return options_of("sampled", Speculation("off"), tokens)


async def test_who_does_not_fit_is_told(fake_cluster: Hosted) -> None:
    hosted = fake_cluster

    async def taken(under_way: int, waiting: int) -> None:
        async def holds() -> bool:
            stats = (await hosted.status())["stats"]
            return (stats["under_way"], stats["waiting"]) == (under_way, waiting)

        await until(holds, f"{under_way} answers under way and {waiting} waiting", hosted.tails)

    await hosted.until_idle()
    async with on_failure(hosted.tails), AsyncClient(hosted.address) as client:
        expected = (await client.generate(PROMPT, **plain(16))).token_ids
        answers = [client.stream(PROMPT, **plain(ENDLESS)) for _ in range(MAX_SESSIONS)]
        for answer in answers:
            await anext(answer)
        await taken(MAX_SESSIONS, 0)
        waiting = [asyncio.create_task(client.generate(PROMPT, **plain(16))) for _ in range(MAX_WAITING)]
        await taken(MAX_SESSIONS, MAX_WAITING)
        await refused_over_grpc(client)
        await refused_over_http(hosted)
        for answer in answers:  # they go on
            while len(answer.received.token_ids) < SOME:
                await anext(answer)
        assert {answer.received.token_ids[:16] for answer in answers} == {expected}
        assert len({answer.received.token_ids[:SOME] for answer in answers}) == 1
        assert not any(task.done() for task in waiting)
        for answer in answers:
            answer.close()
        assert {(await task).token_ids for task in waiting} == {expected}
    await hosted.until_idle()


async def refused_over_grpc(client: AsyncClient) -> None:
    with pytest.raises(OverloadedError, match=f"{MAX_SESSIONS} requests are running") as refused:
        await client.generate(PROMPT, max_tokens=1)
    assert refused.value.retry_after_s is not None
    assert 0 < refused.value.retry_after_s <= 60


async def refused_over_http(hosted: Hosted) -> None:
    async with httpx.AsyncClient(base_url=hosted.http, timeout=PATIENCE_S) as client:
        refused = await client.post("/v1/completions", json={"prompt": PROMPT, "max_tokens": 1})
        assert (await client.get("/readyz")).status_code == 200, "health checks have places of their own"
    assert refused.status_code == 429, refused.text
    assert int(refused.headers["retry-after"]) >= 1
    assert int(refused.headers["retry-after-ms"]) >= 1
    assert refused.json()["error"]["code"] == "rate_limit_exceeded"
