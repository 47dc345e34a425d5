"""With all concurrency slots and the queue full, new requests are rejected at once and running ones are unaffected."""

import asyncio

import httpx
import pytest
from paceline_client import AsyncClient, GenerateOptions, OverloadedError, Speculation

from tests.e2e.conftest import MAX_SESSIONS, MAX_WAITING
from tests.e2e.hosting import ENDLESS_TOKENS, HostedCluster, logs_on_failure
from tests.e2e.responses import PROMPT, fixed_length_options
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.e2e

COMPARED_TOKENS = 32


def plain_options(num_tokens: int) -> GenerateOptions:
    return fixed_length_options("sampled", Speculation("off"), num_tokens)


async def test_excess_requests_are_rejected_with_retry_after(fake_cluster: HostedCluster) -> None:
    hosted = fake_cluster

    async def wait_for_load(num_running: int, waiting: int) -> None:
        async def reached() -> bool:
            stats = (await hosted.status())["stats"]
            return (stats["under_way"], stats["waiting"]) == (num_running, waiting)

        await until(reached, f"{num_running} requests running and {waiting} waiting", hosted.log_tails)

    await hosted.until_idle()
    async with logs_on_failure(hosted.log_tails), AsyncClient(hosted.address) as client:
        expected = (await client.generate(PROMPT, **plain_options(16))).token_ids
        streams = [client.stream(PROMPT, **plain_options(ENDLESS_TOKENS)) for _ in range(MAX_SESSIONS)]
        for stream in streams:
            await anext(stream)
        await wait_for_load(MAX_SESSIONS, 0)
        waiting = [asyncio.create_task(client.generate(PROMPT, **plain_options(16))) for _ in range(MAX_WAITING)]
        await wait_for_load(MAX_SESSIONS, MAX_WAITING)
        await assert_rejected_over_grpc(client)
        await assert_rejected_over_http(hosted)
        for stream in streams:  # running requests continue
            while len(stream.received.token_ids) < COMPARED_TOKENS:
                await anext(stream)
        assert {stream.received.token_ids[:16] for stream in streams} == {expected}
        assert len({stream.received.token_ids[:COMPARED_TOKENS] for stream in streams}) == 1
        assert not any(task.done() for task in waiting)
        for stream in streams:
            stream.close()
        assert {(await task).token_ids for task in waiting} == {expected}
    await hosted.until_idle()


async def assert_rejected_over_grpc(client: AsyncClient) -> None:
    with pytest.raises(OverloadedError, match=f"{MAX_SESSIONS} running") as refused:
        await client.generate(PROMPT, max_tokens=1)
    assert refused.value.retry_after_s is not None
    assert 0 < refused.value.retry_after_s <= 60


async def assert_rejected_over_http(hosted: HostedCluster) -> None:
    async with httpx.AsyncClient(base_url=hosted.http, timeout=PATIENCE_S) as client:
        refused = await client.post("/v1/completions", json={"prompt": PROMPT, "max_tokens": 1})
        assert (await client.get("/readyz")).status_code == 200, "health checks need no concurrency slot"
    assert refused.status_code == 429, refused.text
    assert int(refused.headers["retry-after"]) >= 1
    assert int(refused.headers["retry-after-ms"]) >= 1
    assert refused.json()["error"]["code"] == "rate_limit_exceeded"
