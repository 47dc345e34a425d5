"""A check that requests under KV cache pressure leak nothing."""

import asyncio
import random
from functools import partial
from typing import Any

import httpx
import psutil
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig
from paceline_client import AsyncClient

from bench.lib.polling import wait_until
from bench.lib.progress import progress
from bench.lib.small_cluster import small_cluster

CONCURRENCY = 16
CANCELLED_SHARE = 0.3
KV_TOKENS = 256  # holds about four requests
TARGET = "fake:eos=0.03"
DRAFT_MODEL = "fake:eos=0.03,quality=0.8"
PROMPT = "what does a full house do? "


async def check_for_leaks(num_requests: int) -> str:
    """Send requests to an in-process cluster whose KV cache is too small for them, cancel some, and return a summary.

    Raises AssertionError if a KV page, session, task or file descriptor leaks, and TimeoutError without a preemption.
    """
    target = VerifierConfig(engine=TargetEngineConfig(model=TARGET, kv_tokens=KV_TOKENS))
    async with small_cluster(target, DRAFT_MODEL) as (http, client):
        rng = random.Random(1)  # noqa: S311
        await _send_requests(client, CONCURRENCY * 2, rng)  # creates the connections, caches and threads that persist
        tasks_before, descriptors_before = await _count_tasks_and_descriptors(http)
        num_cancelled = await _send_requests(client, num_requests, rng)
        await wait_until(partial(_compete_for_kv_cache, http, client), "a request to be preempted")
        tasks, descriptors = await _count_tasks_and_descriptors(http)
        assert tasks <= tasks_before, f"{tasks - tasks_before} tasks leaked"
        assert descriptors <= descriptors_before, f"{descriptors - descriptors_before} file descriptors leaked"
        await _fill_kv_cache(client)
        num_preemptions = await _count_preemptions(http)
    return f"{num_requests} requests, {num_cancelled} cancelled, {num_preemptions} preemptions: nothing leaked"


async def _compete_for_kv_cache(http: httpx.AsyncClient, client: AsyncClient) -> bool:
    """Run two requests that each need the whole KV cache. One of them is preempted if they overlap in time."""
    await asyncio.gather(_fill_kv_cache(client), _fill_kv_cache(client))
    return await _count_preemptions(http) > 0


async def _count_preemptions(http: httpx.AsyncClient) -> int:
    return sum(worker["preemptions"] for worker in await _workers(http) if worker["side"] == "verifier")


async def _fill_kv_cache(client: AsyncClient) -> None:
    max_tokens = KV_TOKENS - len(PROMPT) - 2
    response = await client.generate(PROMPT, max_tokens=max_tokens, ignore_eos=True)
    assert response.usage.completion_tokens == max_tokens, "KV pages leaked: a request could not use all of them"


async def _send_requests(client: AsyncClient, num_requests: int, rng: random.Random) -> int:
    """Return the number of requests that were cancelled before they finished."""
    slots = asyncio.Semaphore(CONCURRENCY)

    async def send(seed: int, cancel_after_tokens: int | None) -> bool:
        async with slots, client.stream(PROMPT, seed=seed, max_tokens=200) as stream:
            async for _ in stream:
                if cancel_after_tokens is not None and len(stream.received.token_ids) >= cancel_after_tokens:
                    return True
        return False

    requests = [
        send(rng.getrandbits(32), rng.randrange(50) if rng.random() < CANCELLED_SHARE else None)
        for _ in range(num_requests)
    ]
    with progress("leak check", num_requests) as step:
        tasks = [asyncio.create_task(request) for request in requests]
        for task in tasks:
            task.add_done_callback(lambda _: step())
        return sum(await asyncio.gather(*tasks))


async def _count_tasks_and_descriptors(http: httpx.AsyncClient) -> tuple[int, int]:
    """Wait until no worker has a session, then count this process's asyncio tasks and file descriptors."""

    async def idle() -> bool:
        return not any(worker["sessions"] for worker in await _workers(http))

    await wait_until(idle, "every session to be released")
    num_tasks = len(asyncio.all_tasks())
    num_descriptors = psutil.Process().num_fds()
    for _ in range(20):  # The minimum over a second excludes whatever is about to end by itself.
        await asyncio.sleep(0.05)
        num_tasks = min(num_tasks, len(asyncio.all_tasks()))
        num_descriptors = min(num_descriptors, psutil.Process().num_fds())
    return num_tasks, num_descriptors


async def _workers(http: httpx.AsyncClient) -> Any:
    return (await http.get("/internal/status")).json()["stats"]["workers"]
