"""Runs a scenario: replays its requests, starts and stops workers as a scaler decides, and accounts for their cost."""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from paceline.autoscaler.capacity_simulator.ceiling import best_possible_share
from paceline.autoscaler.capacity_simulator.exact import ExactCluster
from paceline.autoscaler.capacity_simulator.fluid import FluidCluster
from paceline.autoscaler.capacity_simulator.scenario import Latencies, Scenario, SimulatedCluster
from paceline.autoscaler.capacity_simulator.workload import Arrivals, Floats, TraceReader, build_arrivals
from paceline.autoscaler.planning.decision import Decision
from paceline.autoscaler.planning.observation import Activity, Observation, PoolSize, VerifierReport, ratio
from paceline.autoscaler.planning.planner import Planner
from paceline.autoscaler.planning.settings import PerfModel, Profile
from paceline.common.files.traces import read_trace
from paceline.common.types.workers import Side
from paceline.router.placement.load import VerifierLoad

MAX_DRAIN_S = 3600.0  # simulated time allowed after the last arrival

Scaler = Callable[[Observation, float], Iterable[Decision]]
"""Takes an observation and the number of admitted requests without a token, which other engines report as queued."""


@dataclass
class SimulationResult:
    """Observations and GPU-hours cover only the period in which requests arrive."""

    scenario: Scenario
    latencies: Latencies
    observations: list[Observation] = field(default_factory=list)
    decisions: list[tuple[float, Decision]] = field(default_factory=list)
    gpu_hours: float = 0.0
    draft_stall_s: float = 0.0

    @cached_property
    def best_possible_share(self) -> float:
        return best_possible_share(self.scenario, self.latencies.arrivals)

    def total(self, name: str) -> float:
        """Sum a field of ``Activity`` over all observations."""
        return float(sum(getattr(observation.activity, name) for observation in self.observations))

    def summary(self) -> dict[str, float]:
        """Return the figures that ``paceline simulate --json`` prints.

        Goodput counts requests that met both targets. The *verify budget* is the share of verified draft tokens that
        were accepted, and *bubbles* are the time that verifiers waited for drafts.
        """
        latencies = self.latencies
        goals = self.scenario.goals
        arrivals = latencies.arrivals
        good = arrivals.weights * (latencies.ttft_s <= goals.ttft_ms / 1e3) * (latencies.itl_s <= goals.itl_ms / 1e3)
        seconds = self.total("duration_s")
        tokens = self.total("output_tokens")
        ready = [observation.pools[Side.VERIFIER].ready for observation in self.observations]
        verifier_s = sum(ready) * seconds / len(ready)
        named = {"ttft": latencies.ttft_s, "itl": latencies.itl_s}
        return {
            "attainment_%": 100 * ratio(float(good.sum()), float(arrivals.weights.sum())),
            "best_possible_%": 100 * self.best_possible_share,
            "refused_%": 100 * ratio(float(arrivals.weights @ np.isinf(latencies.ttft_s)), arrivals.weights.sum()),
            **{f"{name}_p{p}_ms": self._percentile_ms(times, p) for name, times in named.items() for p in (50, 95, 99)},
            "tokens_per_s": tokens / seconds,
            "goodput_tokens_per_s": float(good @ arrivals.output_tokens) / seconds,
            "sessions": self.total("running") / len(self.observations),
            "tokens_per_round": ratio(tokens - self.total("started"), self.total("rounds")),
            "verify_budget_%": 100 * min(1.0, ratio(self.total("accepted_tokens"), self.total("verified_tokens"))),
            "verifiers_busy_%": 100 * self.total("step_s") / verifier_s,
            "bubbles_%": 100 * self.draft_stall_s / verifier_s,
            "gpu_hours": self.gpu_hours,
            "cost_per_million_tokens": 1e6 * ratio(self.gpu_hours * self.scenario.price, tokens),
        }

    def _percentile_ms(self, seconds: Floats, percent: int) -> float:
        weights = self.latencies.arrivals.weights
        if not weights.sum():
            return 0.0
        return 1e3 * float(np.percentile(seconds, percent, weights=weights, method="inverted_cdf"))


def simulate(
    scenario: Scenario,
    *,
    arrivals: Arrivals | None = None,
    scaler: Scaler | None = None,
    load_type: type[VerifierLoad] = VerifierLoad,
    exact_cluster: Callable[..., SimulatedCluster] = ExactCluster,
    read: TraceReader = read_trace,
    progress: Callable[[float], object] = lambda share: None,
) -> SimulationResult:
    """Raises InvalidRequest for an invalid workload.

    ``arrivals`` and ``scaler`` override the scenario's, ``load_type`` the router's placement, and ``exact_cluster`` the
    discrete-event simulation.
    """
    goals = scenario.goals
    profile = scenario.profile
    rng = np.random.default_rng(scenario.seed)
    arrivals = arrivals or build_arrivals(scenario.workload, rng, read)
    cluster: SimulatedCluster = (
        FluidCluster(scenario, arrivals) if scenario.fluid else exact_cluster(scenario, arrivals, rng, load_type)
    )
    planner = Planner(Profile(**profile.model_dump()), goals)  # its defaults are the truth here, and not guesses
    report = VerifierReport(profile.step_ms, profile.step_tokens, profile.max_sessions)
    pools = _Pools(scenario)
    result = SimulationResult(scenario, cluster.latencies())
    decide = scaler or (lambda observation, _: [planner.decide(observation)] if scenario.autoscale else [])
    num_intervals = math.ceil(arrivals.duration_s / goals.interval_s)
    for index in range(num_intervals):
        now = (index + 1) * goals.interval_s
        sizes = pools.advance_to(index * goals.interval_s)
        cluster.resize(sizes[Side.VERIFIER].ready, sizes[Side.DRAFT].ready, pools.perf)
        cluster.activity = Activity(duration_s=goals.interval_s)
        cluster.run(now)
        result.gpu_hours += pools.gpus * goals.interval_s / 3600
        result.observations.append(Observation(now, sizes, cluster.activity, report))
        for decision in decide(result.observations[-1], cluster.prefilling):
            result.decisions.append((now, decision))
            if decision.change is not None:
                pools.scale(*decision.change, now)
        progress((index + 1) / num_intervals)
    result.draft_stall_s = cluster.draft_stall_s
    cluster.activity = Activity(running=1)
    while cluster.activity.running + cluster.activity.waiting > 1e-3 and now < arrivals.duration_s + MAX_DRAIN_S:
        cluster.run(now := now + goals.interval_s)
    result.latencies = cluster.latencies()
    return result


class _Pools:
    """Tracks when each worker becomes ready. Starting workers are billed, but draft workers in an outage are not."""

    def __init__(self, scenario: Scenario) -> None:
        self.perf = PerfModel(scenario.profile)
        self._scenario = scenario
        self._drafts_down = False
        self._ready_at = {Side.VERIFIER: [0.0] * scenario.verifiers, Side.DRAFT: [0.0] * scenario.drafts}

    def advance_to(self, now: float) -> dict[Side, PoolSize]:
        """Apply the incidents that are active at ``now``, and return the pool sizes."""
        scenario = self._scenario
        incidents = [incident for incident in scenario.incidents if incident.from_s <= now < incident.until_s]
        overrides = [(incident.acceptance,) for incident in incidents if incident.acceptance is not None]
        if (acceptance := min(overrides, default=scenario.profile.acceptance)) != self.perf.profile.acceptance:
            self.perf = PerfModel(scenario.profile.model_copy(update={"acceptance": acceptance}))
        self._drafts_down = any(incident.drafts_down for incident in incidents)
        if self._drafts_down:
            self._ready_at[Side.DRAFT] = [now + scenario.goals.drafts.start_s] * len(self._ready_at[Side.DRAFT])
        return {side: PoolSize(len(pool), sum(time <= now for time in pool)) for side, pool in self._ready_at.items()}

    @property
    def gpus(self) -> float:
        billed = [Side.VERIFIER] if self._drafts_down else list(Side)
        return sum(len(self._ready_at[side]) * self._scenario.goals.limits(side).gpus for side in billed)

    def scale(self, side: Side, size: int, now: float) -> None:
        """Resize a pool, removing the newest workers first."""
        new_workers = [now + self._scenario.goals.limits(side).start_s] * size
        self._ready_at[side] = (self._ready_at[side] + new_workers)[:size]
