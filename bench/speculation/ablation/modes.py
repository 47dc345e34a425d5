"""Serves a scenario with the router's own choice of mode, and with each mode fixed."""

import math
from collections.abc import Mapping
from concurrent.futures import Executor
from enum import StrEnum
from functools import partial
from statistics import geometric_mean

from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.workers import ComputeResources
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.model import DEVICE_STEP_TOKENS, STEP_TOKENS, ModelDrafter
from paceline.evaluation.advisor.recording import Recording
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.speculation.controller import Mode

from bench.lib import stats
from bench.round_simulator.cluster import VirtualCluster
from bench.round_simulator.events import StepClock
from bench.round_simulator.replay import ReplayDraftModel, ReplayTarget
from bench.round_simulator.workers import (
    CPU_STEP_TOKENS,
    GPU_STEP_TOKENS,
    SimulatedDraftWorker,
    simulated_draft_worker,
    simulated_verifier,
)
from bench.speculation.ablation import traffic
from bench.speculation.ablation.scenarios import Scenario
from bench.speculation.replay import recording as ranks

BEST_MODE_BAR = 0.97
_KV_TOKENS = 1 << 17
_DRAFT_HOST = ComputeResources("another host", cpus=frozenset({0}), threads=1)
_STALLS = {"never": (math.inf, 0), "rarely": (250, 25), "often": (10, 5)}  # interval and length, in the target's steps


class Policy(StrEnum):
    CHOSEN = "the router's choice"
    PLAIN = "plain"
    WAITING = "waiting"
    AHEAD = "ahead"


def fixed_policies(scenario: Scenario) -> list[Policy]:
    return [Policy.PLAIN, Policy.WAITING, *([] if scenario.machine.shares_device else [Policy.AHEAD])]


class _StallingClock(StepClock):
    """The drafter pauses at regular times, as under garbage collection or beside a busy neighbour."""

    def __init__(self, interval_s: float, stall_s: float) -> None:
        super().__init__()
        self._interval_s = interval_s
        self._stall_s = stall_s
        self._next_stall_s = interval_s

    def advance(self, seconds: float) -> None:
        if self.now >= self._next_stall_s:
            seconds += self._stall_s
            self._next_stall_s = self.now + self._stall_s + self._interval_s
        super().advance(seconds)


def measure(scenarios: Mapping[str, Scenario], recorded: ranks.Recording, seeds: range, pool: Executor) -> bool:
    print("SIMULATED; throughput as a multiple of plain decoding's")
    runs = {
        (name, policy): [pool.submit(serving_time_s, scenario, policy, recorded, seed) for seed in seeds]
        for name, scenario in scenarios.items()
        for policy in (Policy.CHOSEN, *fixed_policies(scenario))
    }
    met = []
    chosen_speeds = []
    shares = []
    for name, scenario in scenarios.items():
        policies = (Policy.CHOSEN, *fixed_policies(scenario))
        seconds = {policy: sum(run.result() for run in runs[name, policy]) for policy in policies}
        speeds = {policy: seconds[Policy.PLAIN] / seconds[policy] for policy in policies}
        print(f"{name}: {', '.join(f'{policy} {speed:.3f}' for policy, speed in speeds.items())}")
        chosen_speeds.append(speeds.pop(Policy.CHOSEN))
        shares.append(chosen_speeds[-1] / max(speeds.values()))
        met.append(stats.goal_at_least(f"{name}, share of the best fixed mode's speed", shares[-1], BEST_MODE_BAR))
    print(
        f"geometric mean of the router's choice, as a multiple of plain decoding: {geometric_mean(chosen_speeds):.3f}"
    )
    print(f"scenarios below the bar: {sum(share < BEST_MODE_BAR for share in shares)} of {len(shares)}")
    print(f"lowest share: {min(shares):.2f}")
    return all(met)


def serving_time_s(
    scenario: Scenario,
    policy: Policy,
    recorded: ranks.Recording,
    seed: int,
    *,
    cohorts: int = 1,
    drafter: type[ModelDrafter] = ModelDrafter,
) -> float:
    machine = scenario.machine
    count = sum(phase.requests for phase in scenario.phases)
    text = traffic.requests(recorded, scenario.kinds, count, scenario.output_tokens, seed)
    target = ReplayTarget(text.exchanges, machine.target, _KV_TOKENS)
    interval_steps, stall_steps = _STALLS[scenario.stalls]
    clock = _StallingClock(interval_steps * machine.target.seconds(1), stall_steps * machine.target.seconds(1))
    cluster = VirtualCluster(
        simulated_verifier(target, CPU_STEP_TOKENS if machine.is_cpu else GPU_STEP_TOKENS),
        _draft_worker(scenario, text, clock, drafter),
        clock,
        machine.overheads,
        lambda *_: None,
        shares_device=machine.shares_device,
        draft_ahead="auto",
        modes=tuple(Mode) if policy is Policy.CHOSEN else (Mode(policy),),
        cohorts=cohorts,
        services=machine.services,
    )
    speculation = SpeculationParams(SpeculationMode.OFF) if policy is Policy.PLAIN else SpeculationParams()
    running = cluster.rounds.sessions

    def has_room(limit: int) -> bool:
        return len(running) < limit

    limits = [phase.streams for phase in scenario.phases for _ in range(phase.requests)]
    for index, (exchange, limit) in enumerate(zip(text.exchanges, limits, strict=True)):
        cluster.run_until(partial(has_room, limit))
        cluster.submit(SessionSpec(str(index), exchange.prompt, exchange.sampling, speculation))
    cluster.run_until(lambda: not running)
    return cluster.now


def _draft_worker(
    scenario: Scenario, text: Recording, clock: StepClock, drafter: type[ModelDrafter]
) -> SimulatedDraftWorker:
    machine = scenario.machine
    model = None
    if machine.draft is not None:
        engine = ReplayDraftModel(text, machine.draft, _KV_TOKENS, clock)
        model = drafter(engine, step_tokens=STEP_TOKENS if machine.is_cpu else DEVICE_STEP_TOKENS)
    return simulated_draft_worker(create_auto_drafter(model, NgramDrafter()), _DRAFT_HOST)
