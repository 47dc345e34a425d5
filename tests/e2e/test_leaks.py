"""A full house whose clients come and go: nothing is left of them."""

from __future__ import annotations

import asyncio
import random

import httpx
import psutil
import pytest
from paceline.config.common import EngineConfig
from paceline.config.verifier import VerifierConfig
from paceline_client import AsyncClient

from tests.congruence.small_cluster import small_cluster
from tests.waiting import until

REQUESTS, AT_ONCE, CANCELLED = 100, 16, 0.3
KV_TOKENS = 256  # of four such answers or so, so that sessions are paused for others
TARGET, DRAFT = "fake:eos=0.03", "fake:eos=0.03,quality=0.8"
PROMPT = "what does a full house do? "


@pytest.mark.e2e
async def test_requests_leave_nothing_behind() -> None:
    await leave_nothing_behind(REQUESTS)


async def leave_nothing_behind(requests: int) -> str:
    """Ask for so many answers, a part of them cancelled on the way, of a cluster in this process whose KV state is too
    small for them; says what was done. Raises AssertionError if a page, session, task or descriptor is left over."""
    target = VerifierConfig(engine=EngineConfig(model=TARGET, kv_tokens=KV_TOKENS))
    async with small_cluster(target, DRAFT) as (http, client):
        rng = random.Random(1)
        await ask(client, AT_ONCE * 2, rng)  # connections, caches and threads that stay
        before = await held(http)
        cancelled = await ask(client, requests, rng)
        tasks, descriptors = await held(http)
        assert tasks <= before[0], "tasks are left over"
        assert descriptors <= before[1], "descriptors are left over"
        length = KV_TOKENS - len(PROMPT) - 2
        whole = await client.generate(PROMPT, max_tokens=length, ignore_eos=True)
        assert whole.usage.completion_tokens == length, "all pages are there for one who needs them"
        verifier = next(worker for worker in await workers(http) if worker["side"] == "verifier")
    assert verifier["preemptions"]
    return f"{requests} requests, {cancelled} cancelled, {verifier['preemptions']} preemptions: nothing is left over"


async def ask(client: AsyncClient, requests: int, rng: random.Random) -> int:
    """Returns how many were cancelled."""
    places, cancelled = asyncio.Semaphore(AT_ONCE), 0

    async def one(seed: int, until_token: int | None) -> None:
        nonlocal cancelled
        async with places, client.stream(PROMPT, seed=seed, max_tokens=200) as stream:
            async for _ in stream:
                if until_token is not None and len(stream.received.token_ids) >= until_token:
                    cancelled += 1
                    break

    plan = [(rng.getrandbits(32), rng.randrange(50) if rng.random() < CANCELLED else None) for _ in range(requests)]
    await asyncio.gather(*(one(*each) for each in plan))
    return cancelled


async def held(http: httpx.AsyncClient) -> tuple[int, int]:
    """Tasks and descriptors of this process, as soon as no worker has a session."""

    async def idle() -> bool:
        return not any(worker["sessions"] for worker in await workers(http))

    await until(idle, "every session to be given up")
    seen = len(asyncio.all_tasks()), psutil.Process().num_fds()
    for _ in range(20):  # what ends of itself has a moment to do so
        await asyncio.sleep(0.05)
        seen = min(seen[0], len(asyncio.all_tasks())), min(seen[1], psutil.Process().num_fds())
    return seen


async def workers(http: httpx.AsyncClient) -> list[dict[str, int | str]]:
    """As the router sees them."""
    return (await http.get("/internal/status")).json()["stats"]["workers"]  # type: ignore[no-any-return]
