"""Workers and routers that are told to leave while they serve.

Nobody notices a worker's end. A router's costs the SDK a pause, and plain HTTP an answer that says so.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Iterator

import httpx
import pytest
from paceline.local.cluster import ClusterSpec, ProcessInfo
from paceline_client import AsyncClient, Speculation

from tests.acceptance.chaos.riders import End, riders
from tests.e2e.answers import PROMPT, SAMPLINGS, drafted_by, options_of
from tests.e2e.conftest import FAKE
from tests.e2e.hosting import ENDLESS, KILLABLE, PATIENT, Hosted, hosting, on_failure
from tests.waiting import FOREVER_S, PATIENCE_S, bounded, running, until

pytestmark = pytest.mark.e2e

CLIENTS = 8
TOKENS = 300  # one and a half seconds of a verifier alone
PLAIN = Speculation("off")
Tell = Callable[[str], None]


@pytest.fixture(scope="module")
def house() -> Iterator[Hosted]:
    """Two of each worker. They are given so long to leave that whoever ends did so because it was empty."""
    patient = (f"{kind}.drain_timeout_s={FOREVER_S}" for kind in ("verifier", "draft"))
    spec = ClusterSpec(
        verifiers=2, drafts=2, model=FAKE, draft_model="fake:quality=0.8,eos=0", restart=KILLABLE,
        settings=(*PATIENT, *patient),
    )  # fmt: skip
    with hosting(spec) as hosted:
        yield hosted


async def test_workers_leave_one_after_the_other_and_nobody_notices(house: Hosted, tell: Tell) -> None:
    told, done = [], asyncio.Event()
    lengths = range(TOKENS, 2 * TOKENS, TOKENS // CLIENTS)  # all different, so that they never all end at once
    questions = [
        (f"Rider number {number}", options_of([*SAMPLINGS][number % 2], drafted_by("model"), lengths[number]))
        for number in range(CLIENTS)
    ]
    async with on_failure(house.tails), riders(house.address, house.http, questions) as crowd:
        await bounded(asyncio.gather(*(rider.learn() for rider in crowd)))
        asking = [asyncio.create_task(rider.ride(done.is_set)) for rider in crowd]
        for name in ("verifier-0", "draft-0"):
            await until_busy(house, name)
            told.append(f"SIGTERM of {name}: {await stopped(house, name):.2f} s")
            await house.until_whole()
        for name in ("verifier-1", "draft-1"):
            await until_busy(house, name)
            told.append(f"drain of {name}: {await drained(house, name):.2f} s")
            await house.until_whole()
        done.set()
        await bounded(asyncio.gather(*asking))
        (status,) = (await house.statuses()).values()
    for rider in crowd:
        assert rider.answers
        for answer in rider.answers:
            assert (answer.end, answer.resumes) == (End.SAME, 0), f"{rider.name}: {answer.words}; {told}"
    lost = {name: status["stats"]["rounds"][name] for name in ("verifiers_lost", "drafts_lost", "answers_failed")}
    assert not any(lost.values()), (lost, told)
    answers = [answer for rider in crowd for answer in rider.answers]
    longest = max(answer.stall_s(0, time.monotonic()) for answer in answers)
    lossless = f"{len(answers)} answers of {TOKENS} tokens and more, none lost, longest gap {longest:.2f} s"
    tell(f"leaving: {lossless}; {', '.join(told)}")


async def until_busy(house: Hosted, name: str) -> None:
    """Wait until a worker has sessions to hand over."""
    address = house.cluster.processes[name].address

    async def busy() -> bool:
        return any(
            each["sessions"] for each in (await house.status())["stats"]["workers"] if each["address"] == address
        )

    await until(busy, f"{name} to have sessions", house.tails)


async def stopped(house: Hosted, name: str) -> float:
    """SIGTERM a worker, as Kubernetes does it; seconds until it has ended."""
    worker, began = house.cluster.processes[name], time.monotonic()
    end(worker)
    await until(lambda: not running(pid_of(worker)), f"{name} to end", house.tails)
    return time.monotonic() - began


async def drained(house: Hosted, name: str) -> float:
    """`paceline drain` a worker, then stop it; seconds until it was empty."""
    worker, began = house.cluster.processes[name], time.monotonic()
    await house.drain(name)
    seconds = time.monotonic() - began
    (status,) = (await house.statuses()).values()
    (known,) = (each for each in status["stats"]["workers"] if each["address"] == worker.address)
    assert (known["up"], known["leaving"], known["sessions"]) == (True, True, 0), known
    assert running(pid_of(worker))
    await stopped(house, name)
    return seconds


async def test_answers_go_on_with_the_next_router_or_say_that_they_ended(house: Hosted) -> None:
    async def busy() -> bool:
        return bool((await house.status())["stats"]["under_way"] == 3)

    await house.until_idle()
    body = {"prompt": PROMPT, "max_tokens": ENDLESS}
    async with (
        on_failure(house.tails),
        AsyncClient(house.address) as client,
        httpx.AsyncClient(base_url=house.http, timeout=PATIENCE_S) as web,
    ):
        streamed, whole = (
            asyncio.create_task(web.post("/v1/completions", json={**body, "stream": stream}))
            for stream in (True, False)
        )
        answer = client.stream(PROMPT, **options_of("sampled", PLAIN, ENDLESS))
        await anext(answer)
        await until(busy, "all answers to be under way", house.tails)
        end(house.cluster.processes["router"])
        while not answer.resumes:
            await anext(answer)
        await anext(answer)
        answer.close()
        tokens = answer.received.token_ids
        assert (await client.generate(PROMPT, **options_of("sampled", PLAIN, len(tokens)))).token_ids == tokens
        refused = await whole
        assert (refused.status_code, refused.headers["retry-after"]) == (503, "0")
        last = (await streamed).text.rstrip().splitlines()[-1]
        assert last.startswith('data: {"error":'), last
    await house.until_idle()


def end(process: ProcessInfo) -> None:
    os.kill(pid_of(process), signal.SIGTERM)


def pid_of(process: ProcessInfo) -> int:
    assert process.pid is not None, f"{process} is down"
    return process.pid
