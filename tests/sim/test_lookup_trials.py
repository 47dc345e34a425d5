"""Lookups that found nothing in earlier requests still draft for a request that repeats a text."""

from collections import Counter
from dataclasses import replace

from paceline.common.types.params import SpeculationParams
from paceline.common.types.requests import Committed
from paceline.common.types.workers import ComputeResources
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.evaluation.advisor.step_times import Overheads, StepTimes
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.speculation.controller import Mode

from bench.round_simulator.cluster import VirtualCluster
from bench.round_simulator.events import StepClock
from bench.round_simulator.replay import ReplayTarget
from bench.round_simulator.services import MEASURED_SERVICES
from bench.round_simulator.workers import simulated_draft_worker, simulated_verifier
from bench.speculation.ablation import traffic

STEPS = StepTimes(((1, 0.002), (256, 0.002)))
SERVICES = replace(MEASURED_SERVICES, cores=1)  # so that empty lookups cost time
DRAFT_HOST = ComputeResources("another host", cpus=frozenset({0}), threads=1)


def exchanges(count):
    return traffic.requests(traffic.tuning_recording(seed=1), ("hard",), count, mean_tokens=64, seed=0).exchanges


def lookup_cluster(texts, on_event=lambda session_id, event: None):
    return VirtualCluster(
        simulated_verifier(ReplayTarget(texts, STEPS, 4096), 256),
        simulated_draft_worker(create_auto_drafter(None, NgramDrafter()), DRAFT_HOST),
        StepClock(),
        Overheads(message_s=0.0002),
        on_event,
        shares_device=False,
        draft_ahead="auto",
        services=SERVICES,
    )


def start(cluster, name, exchange):
    """Submit a request, and return its choice of mode once it has one."""
    cluster.submit(SessionSpec(name, exchange.prompt, exchange.sampling, SpeculationParams()))
    slot = cluster.rounds.sessions[name].slot
    cluster.run_until(lambda: slot.choice is not None)
    return slot.choice


def test_a_lone_request_gets_a_trial_while_lookups_rest():
    new, repeating = exchanges(2)
    repeating = replace(repeating, prompt=(*repeating.output, *repeating.prompt))
    accepted = Counter()

    def on_event(session_id, event):
        if isinstance(event, Committed):
            accepted[session_id] += event.verdict.accepted

    cluster = lookup_cluster([new, repeating], on_event)
    choice = start(cluster, "new", new)
    cluster.run_until(lambda: not cluster.rounds.sessions)
    assert choice.mode is Mode.PLAIN

    start(cluster, "repeating", repeating)
    cluster.run_until(lambda: not cluster.rounds.sessions)
    assert accepted["new"] == 0
    assert accepted["repeating"] > 0


def test_a_request_that_joins_a_batch_lets_lookups_rest():
    *running, joining = exchanges(5)
    cluster = lookup_cluster([*running, joining])
    for index, exchange in enumerate(running):
        choice = start(cluster, f"running-{index}", exchange)
    cluster.run_until(lambda: choice.mode is Mode.PLAIN)
    assert len(cluster.rounds.sessions) > 1

    assert start(cluster, "joining", joining).mode is Mode.PLAIN
