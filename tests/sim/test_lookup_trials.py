"""Lookups that found nothing in earlier requests still draft for a request that repeats a text."""

from collections import Counter
from dataclasses import replace

from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.ngram import NgramDrafter
from paceline.round_simulator.cluster import VirtualCluster
from paceline.round_simulator.events import StepClock
from paceline.round_simulator.replay import ReplayTarget
from paceline.round_simulator.services import MEASURED_SERVICES
from paceline.round_simulator.step_times import Overheads, StepTimes
from paceline.round_simulator.workers import simulated_draft_worker, simulated_verifier
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.speculation.controller import Mode
from paceline.types.params import SpeculationParams
from paceline.types.requests import Committed
from paceline.types.workers import ComputeResources

from bench.speculation.ablation import traffic

STEPS = StepTimes(((1, 0.002), (256, 0.002)))
SERVICES = replace(MEASURED_SERVICES, cores=1)  # so that empty lookups cost time
DRAFT_HOST = ComputeResources("another host", cpus=frozenset({0}), threads=1)


def test_a_lone_request_gets_a_trial_while_lookups_rest():
    text = traffic.requests(traffic.tuning_recording(seed=1), ("hard",), 2, mean_tokens=64, seed=0)
    new, repeating = text.exchanges
    repeating = replace(repeating, prompt=(*repeating.output, *repeating.prompt))
    accepted = Counter()

    def on_event(session_id, event):
        if isinstance(event, Committed):
            accepted[session_id] += event.verdict.accepted

    cluster = VirtualCluster(
        simulated_verifier(ReplayTarget([new, repeating], STEPS, 4096), 256),
        simulated_draft_worker(create_auto_drafter(None, NgramDrafter()), DRAFT_HOST),
        StepClock(),
        Overheads(message_s=0.0002),
        on_event,
        shares_device=False,
        draft_ahead="auto",
        services=SERVICES,
    )
    cluster.submit(SessionSpec("new", new.prompt, new.sampling, SpeculationParams()))
    slot = cluster.rounds.sessions["new"].slot
    cluster.run_until(lambda: slot.choice is not None)
    choice = slot.choice
    cluster.run_until(lambda: not cluster.rounds.sessions)
    assert choice.mode is Mode.PLAIN

    cluster.submit(SessionSpec("repeating", repeating.prompt, repeating.sampling, SpeculationParams()))
    cluster.run_until(lambda: not cluster.rounds.sessions)
    assert accepted["new"] == 0
    assert accepted["repeating"] > 0
