"""Answers for eight clients while parts of the cluster are killed at random times: not one token differs.

``make chaos`` does more, and to a model that costs nothing.
"""

from __future__ import annotations

import asyncio
import random
import signal
import time
from collections.abc import Callable

import pytest
from paceline_client import Speculation

from tests.acceptance.chaos.faults import busiest, replica, signal_all
from tests.acceptance.chaos.riders import End, riders
from tests.e2e.answers import drafted_by, options_of
from tests.e2e.hosting import Hosted, on_failure
from tests.waiting import bounded

pytestmark = [pytest.mark.chaos, pytest.mark.model]

SEED = 20_261_122
WINDOW_S = 12.0
VICTIMS = [("a draft worker", busiest("draft"))] * 3 + [("a verifier", busiest("verifier")), ("a replica", replica)]
TOKENS = 48
SUBJECTS = ("cranks", "wheels", "gears", "brakes", "chains", "pedals", "saddles", "spokes")
KINDS = (Speculation(), drafted_by("ngram"), drafted_by("dspark"), Speculation("off"))
Tell = Callable[[str], None]


async def test_no_kill_changes_a_token(demo_cluster: Hosted, tell: Tell) -> None:
    questions = [
        (f"The {subject} of a bicycle", options_of(("greedy", "sampled")[number // 4], KINDS[number % 4], TOKENS))
        for number, subject in enumerate(SUBJECTS)
    ]
    async with (
        on_failure(demo_cluster.tails),
        riders(demo_cluster.address, demo_cluster.http, questions) as crowd,
    ):
        usual = await bounded(asyncio.gather(*(rider.learn() for rider in crowd)))
        killing = asyncio.ensure_future(kill_at_random(demo_cluster, random.Random(SEED)))
        await bounded(asyncio.gather(killing, *(rider.ride(killing.done) for rider in crowd)))
    kills = killing.result()
    for rider in crowd:
        assert rider.answers
        for answer in rider.answers:
            assert answer.end is End.SAME, f"{rider.name}: {answer.words}; kills: {kills}"
    answers = [answer for rider in crowd for answer in rider.answers]
    resumes = sum(answer.resumes for answer in answers)
    assert resumes, "the killed replica served nobody"
    longest, before = (max(answer.stall_s(0, time.monotonic()) for answer in some) for some in (answers, usual))
    tell(
        f"chaos: {len(answers)} answers of {TOKENS} tokens, {resumes} resumes, longest gap {longest:.2f} s "
        f"({before:.2f} s without a fault); kills: {', '.join(kills)}"
    )
    await demo_cluster.until_whole()


async def kill_at_random(hosted: Hosted, rng: random.Random) -> list[str]:
    """Kill whoever is busiest just then; returns whom, and when."""
    schedule = [(rng.uniform(0.5, WINDOW_S), *victims) for victims in VICTIMS]
    began, told = time.monotonic(), []
    for at, name, victims in sorted(schedule, key=lambda each: each[0]):
        await asyncio.sleep(max(0.0, began + at - time.monotonic()))
        signal_all(await victims(hosted), signal.SIGKILL)
        told.append(f"{name} at {time.monotonic() - began:.1f} s")
    return told
