"""A prompt is computed once, although its client gives up and retries, or the verifier restarts."""

import asyncio
from contextlib import aclosing

import pytest
from paceline.common.types.errors import DeadlineExceeded
from paceline.engine.kv_cache.sizes import PAGE

from tests.support.redis_servers import redis_server
from tests.support.waiting import until
from tests.unit.router.router_kit import collect, completed, tokens_of
from tests.unit.router.stepped_kit import STEP_TOKENS, in_skipping_time, prompted, stepped_cluster

REQUEST = prompted(20, max_tokens=4)


def cached_tokens(events):
    return completed(events).stats.cached


async def uninterrupted_output():
    async with stepped_cluster() as cluster:
        cluster.engine.run_freely()
        return tokens_of(await collect(cluster.router, REQUEST))


async def give_up_during_step(cluster, number):
    async with aclosing(cluster.router.generate(REQUEST)) as events:
        await anext(events)
        await cluster.step(number - 1)
        await cluster.step_begun()
    await until(lambda: not cluster.service.sessions, "the release")


async def shut_down(cluster):
    async for _ in cluster.service.drain():
        pass


@pytest.mark.parametrize("num_steps", [1, 7])
async def test_a_retry_finds_every_chunk_that_was_begun(num_steps):
    async with stepped_cluster() as cluster:
        await give_up_during_step(cluster, num_steps)
        cluster.engine.run_freely()
        events = await collect(cluster.router, REQUEST)
    assert cached_tokens(events) == num_steps * STEP_TOKENS
    assert tokens_of(events) == await uninterrupted_output()


@in_skipping_time
async def test_a_retry_after_a_deadline_finds_them_too():
    async with stepped_cluster() as cluster:
        first = asyncio.create_task(collect(cluster.router, prompted(20, timeout_s=1000)))
        await cluster.step(4)
        await cluster.step_begun()
        await cluster.skip(1000)
        with pytest.raises(DeadlineExceeded):
            await first
        await until(lambda: not cluster.service.sessions, "the release")
        cluster.engine.run_freely()
        assert cached_tokens(await collect(cluster.router, REQUEST)) == 5 * STEP_TOKENS


@pytest.mark.parametrize("first_ends", ["later", "never"])
async def test_an_overlapping_retry_repeats_at_most_one_chunk(first_ends):
    async with stepped_cluster() as cluster:
        first = asyncio.create_task(collect(cluster.router, REQUEST))
        await cluster.step(3)
        retry = asyncio.create_task(collect(cluster.router, REQUEST))
        await until(lambda: cluster.service.sessions == 2, "the retry")
        await cluster.step(8)
        if first_ends == "later":
            first.cancel()
            await until(lambda: cluster.service.sessions == 1, "the release")
        cluster.engine.run_freely()
        events, _ = await asyncio.gather(retry, first, return_exceptions=True)
    assert cluster.engine.num_rows <= len(REQUEST.tokens) + STEP_TOKENS
    assert tokens_of(events) == await uninterrupted_output()


@pytest.mark.parametrize("store", ["folder", "redis"])
async def test_a_retry_after_a_restart_finds_the_computed_part(tmp_path, store):
    async with redis_server() as redis:
        cache = {"folder": str(tmp_path)} if store == "folder" else {"redis": redis.url, "redis_budget_ms": 1e5}
        async with stepped_cluster(cache) as before:
            await give_up_during_step(before, 7)
            before.engine.run_freely()
            await until(lambda: not before.engine.num_used_kv_tokens, "the step to end")
            await shut_down(before)
        async with stepped_cluster(cache) as after:
            await after.wait_for_stored(REQUEST, 7 * STEP_TOKENS + 1)
            after.engine.run_freely()
            events = await collect(after.router, REQUEST)
    assert cached_tokens(events) == 7 * STEP_TOKENS
    assert tokens_of(events) == await uninterrupted_output()


@pytest.mark.parametrize("write", ["selective", "through", "back"])
@pytest.mark.parametrize("memory_bytes", [1 << 30, 1], ids=["fits in memory", "exceeds memory"])
async def test_a_prompt_that_was_used_once_survives_a_restart(tmp_path, write, memory_bytes):
    cache = {"folder": str(tmp_path), "write": write, "memory_bytes": memory_bytes}
    async with stepped_cluster(cache) as before:
        before.engine.run_freely()
        expected = tokens_of(await collect(before.router, REQUEST))
        await shut_down(before)
    async with stepped_cluster(cache) as after:
        await after.wait_for_stored(REQUEST, len(REQUEST.tokens))
        after.engine.run_freely()
        events = await collect(after.router, REQUEST)
    assert cached_tokens(events) >= len(REQUEST.tokens) - 2 * PAGE
    assert tokens_of(events) == expected
