"""Eight clients keep generating while processes are killed at random times, and no token changes.

``make chaos`` injects more kinds of fault, using a fake model.
"""

import asyncio
import random
import signal
import time
from collections.abc import Callable

import pytest
from paceline_client import Speculation

from tests.acceptance.chaos.faults import busiest_replica, busiest_worker, signal_all
from tests.acceptance.chaos.probes import ResponseOutcome, probe_clients
from tests.e2e.hosting import HostedCluster, logs_on_failure
from tests.e2e.responses import fixed_length_options, fixed_speculation
from tests.support.waiting import bounded

pytestmark = [pytest.mark.chaos, pytest.mark.model]

SEED = 20_261_122
WINDOW_S = 12.0
VICTIMS = [("a draft worker", busiest_worker("draft"))] * 3 + [
    ("a verifier", busiest_worker("verifier")),
    ("a replica", busiest_replica),
]
TOKENS = 48
SUBJECTS = ("cranks", "wheels", "gears", "brakes", "chains", "pedals", "saddles", "spokes")
SPECULATIONS = (Speculation(), fixed_speculation("ngram"), fixed_speculation("dspark"), Speculation("off"))
Report = Callable[[str], None]


async def test_no_kill_changes_a_token(demo_cluster: HostedCluster, report: Report) -> None:
    requests = [
        (
            f"The {subject} of a bicycle",
            fixed_length_options(("greedy", "sampled")[number // 4], SPECULATIONS[number % 4], TOKENS),
        )
        for number, subject in enumerate(SUBJECTS)
    ]
    async with (
        logs_on_failure(demo_cluster.log_tails),
        probe_clients(demo_cluster.address, demo_cluster.http, requests) as probes,
    ):
        baseline = await bounded(asyncio.gather(*(probe.record_baseline() for probe in probes)))
        killing = asyncio.ensure_future(kill_at_random(demo_cluster, random.Random(SEED)))
        await bounded(asyncio.gather(killing, *(probe.repeat_until(killing.done) for probe in probes)))
    kills = killing.result()
    for probe in probes:
        assert probe.responses
        for response in probe.responses:
            assert response.outcome is ResponseOutcome.IDENTICAL, f"{probe.name}: {response.detail}; kills: {kills}"
    responses = [response for probe in probes for response in probe.responses]
    resumes = sum(response.resumes for response in responses)
    assert resumes, "the killed replica was serving no request"
    max_gap_s, baseline_gap_s = (
        max(response.stall_s(0, time.monotonic()) for response in group) for group in (responses, baseline)
    )
    report(
        f"chaos: {len(responses)} responses of {TOKENS} tokens, {resumes} resumes, longest gap {max_gap_s:.2f} s "
        f"({baseline_gap_s:.2f} s without a fault); kills: {', '.join(kills)}"
    )
    await demo_cluster.until_healthy()


async def kill_at_random(hosted: HostedCluster, rng: random.Random) -> list[str]:
    """Kill the busiest process of each kind at a random time. Return a description of each kill."""
    schedule = [(rng.uniform(0.5, WINDOW_S), *victims) for victims in VICTIMS]
    start, kills = time.monotonic(), []
    for offset_s, name, victims in sorted(schedule, key=lambda entry: entry[0]):
        await asyncio.sleep(max(0.0, start + offset_s - time.monotonic()))
        signal_all(await victims(hosted), signal.SIGKILL)
        kills.append(f"{name} at {time.monotonic() - start:.1f} s")
    return kills
