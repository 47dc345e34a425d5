"""Completions shared through a real Redis are found only by their tenant, and every failure is a miss."""

import asyncio
from array import array
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
from paceline.cache.prefixes.continuations import Continuation, ContinuationScope, make_context_digests
from paceline.common.redis_client import keyspace
from paceline.draft.sharing import MAX_QUEUED_JOBS, MAX_SHARED_TOKENS, RedisHistory

from tests.support.redis_servers import redis_client, redis_server
from tests.support.waiting import FOREVER_S, PATIENCE_S, until

PROMPT = range(1, 101)
COMPLETION = Continuation(make_context_digests(PROMPT), array("I", [98, 99, 100, *range(200, 260)]), 3)
ANN = ContinuationScope("ann", "of the target's tokenizer")


@asynccontextmanager
async def sharing(url: str, *, budget_s: float = PATIENCE_S) -> AsyncIterator[RedisHistory]:
    """Run one worker's side of the sharing."""
    shared = RedisHistory(url, budget_s=budget_s, ttl_s=FOREVER_S)
    working = asyncio.create_task(shared.run())
    try:
        yield shared
    finally:
        working.cancel()
        with suppress(asyncio.CancelledError):
            await working


async def fetched(shared: RedisHistory, owner: ContinuationScope, contexts: tuple[bytes, ...]) -> list[Continuation]:
    """Return the completions that other workers have published."""
    before, found = shared.counts.found + shared.counts.missed, list[Continuation]()
    shared.fetch(owner, contexts, found.append)
    await until(lambda: shared.counts.found + shared.counts.missed > before)
    return found


@pytest.mark.e2e
async def test_a_completion_is_found_by_prompt_or_prefix_within_its_tenant() -> None:
    async with redis_server() as server, sharing(server.url) as one, sharing(server.url) as other:
        one.publish(ANN, COMPLETION)
        await until(lambda: one.counts.published)
        assert await fetched(other, ANN, COMPLETION.contexts) == [COMPLETION]
        assert await fetched(other, ANN, make_context_digests([*PROMPT[:80], 7, 8, 9])) == [COMPLETION]
        assert await fetched(other, ANN, make_context_digests(range(2, 50))) == []
        for stranger in (
            ContinuationScope("bob", ANN.tokenizer),
            ContinuationScope("ann", "another"),
            ANN._replace(salt="x"),
        ):
            assert await fetched(other, stranger, COMPLETION.contexts) == []


@pytest.mark.e2e
async def test_a_corrupt_record_is_a_miss() -> None:
    async with redis_server() as server, sharing(server.url) as shared, redis_client(server.url) as shards:
        first, *others = map(ANN.make_key, COMPLETION.contexts)
        shared.publish(ANN, COMPLETION)
        await until(lambda: shared.counts.published)
        completions = keyspace.Keyspace(shards, keyspace.CONTINUATION_PREFIX)
        (whole,) = await completions.find([first])
        assert whole is not None
        assert await completions.put({first: (bytes(whole[:-1]) + b"?",)})
        assert await fetched(shared, ANN, COMPLETION.contexts) == [COMPLETION]  # by prefix
        assert await completions.put(dict.fromkeys(others, (whole,)))
        assert await fetched(shared, ANN, COMPLETION.contexts) == []


async def test_without_a_server_nothing_is_found_and_nothing_fails() -> None:
    async with sharing("redis://127.0.0.1:1") as shared:
        shared.publish(ANN, COMPLETION)
        assert await fetched(shared, ANN, COMPLETION.contexts) == []
        assert shared.counts.published == 0


async def test_jobs_beyond_the_queue_limit_are_dropped() -> None:
    shared = RedisHistory("redis://127.0.0.1:1", budget_s=PATIENCE_S, ttl_s=FOREVER_S)  # it isn't at work
    shared.publish(ANN, Continuation(COMPLETION.contexts, array("I", [1]) * (MAX_SHARED_TOKENS + 1), 1))
    for _ in range(MAX_QUEUED_JOBS + 3):
        shared.publish(ANN, COMPLETION)
    assert shared.counts.dropped == 3
