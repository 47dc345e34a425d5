"""A scenario from its first request to its last answer: workers start and go as an autoscaler says, and are paid
for."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import numpy as np

from paceline.scaling.planning.planner import Decision, Planner
from paceline.scaling.planning.settings import Curves
from paceline.scaling.planning.signals import Activity, Observation, PoolSize, ratio
from paceline.scaling.simulator.exact import ExactCluster
from paceline.scaling.simulator.fluid import FluidCluster
from paceline.scaling.simulator.scenario import Latencies, Scenario, SimulatedCluster
from paceline.scaling.simulator.workload import Arrivals, Floats, arrivals_of
from paceline.types.workers import Side

AFTER_S = 3600.0  # that answers have after the last request

Scaler = Callable[[Observation, float], Iterable[Decision]]
"""Is given a look, and the requests that have a place but no token yet, which other engines count as their queue."""


@dataclass(slots=True)
class Simulated:
    """What came of a scenario. Looks and GPU-hours are of the time in which requests came."""

    scenario: Scenario
    latencies: Latencies
    looks: list[Observation] = field(default_factory=list)
    decisions: list[tuple[float, Decision]] = field(default_factory=list)
    gpu_hours: float = 0.0
    bubbles_s: float = 0.0

    def total(self, name: str) -> float:
        """Of a field of Activity, over all looks."""
        return float(sum(getattr(look.activity, name) for look in self.looks))

    def figures(self) -> dict[str, float]:
        """By name, with their units in it. Goodput is of requests that met both targets; the *verify budget* is the
        share of verified drafts that was accepted; *bubbles* are verifiers waiting for drafts."""
        seen, goals, asked = self.latencies, self.scenario.goals, self.latencies.asked
        good = asked.weights * (seen.first_token <= goals.ttft_ms / 1e3) * (seen.between_tokens <= goals.itl_ms / 1e3)
        seconds, tokens = self.total("seconds"), self.total("tokens")
        verifier_s = sum(look.pools[Side.VERIFIER].ready for look in self.looks) * seconds / len(self.looks)
        named = {"ttft": seen.first_token, "itl": seen.between_tokens}
        return {
            "attainment_%": 100 * ratio(float(good.sum()), float(asked.weights.sum())),
            **{f"{name}_p{p}_ms": self._percentile(each, p) for name, each in named.items() for p in (50, 95, 99)},
            "tokens_per_s": tokens / seconds,
            "goodput_tokens_per_s": float(good @ asked.answers) / seconds,
            "sessions": self.total("running") / len(self.looks),
            "tokens_per_round": ratio(tokens - self.total("started"), self.total("rounds")),
            "verify_budget_%": 100 * min(1.0, ratio(self.total("accepted"), self.total("verified"))),
            "verifiers_busy_%": 100 * self.total("step_s") / verifier_s,
            "bubbles_%": 100 * self.bubbles_s / verifier_s,
            "gpu_hours": self.gpu_hours,
            "cost_per_million_tokens": 1e6 * ratio(self.gpu_hours * self.scenario.price, tokens),
        }

    def _percentile(self, seconds: Floats, percent: int) -> float:
        weights = self.latencies.asked.weights
        if not weights.sum():
            return 0.0
        return 1e3 * float(np.percentile(seconds, percent, weights=weights, method="inverted_cdf"))


def simulate(
    scenario: Scenario,
    *,
    arrivals: Arrivals | None = None,
    scaler: Scaler | None = None,
    progress: Callable[[float], object] = lambda share: None,
) -> Simulated:
    """Raises InvalidRequest for a workload that can't be had.

    Args:
        arrivals: instead of the workload's.
        scaler: instead of our autoscaler, or of none.
    """
    goals, rng = scenario.goals, np.random.default_rng(scenario.seed)
    arrivals = arrivals or arrivals_of(scenario.workload, rng)
    cluster: SimulatedCluster = (
        FluidCluster(scenario, arrivals) if scenario.fluid else ExactCluster(scenario, arrivals, rng)
    )
    planner, pools, out = Planner(scenario.profile, goals), _Pools(scenario), Simulated(scenario, cluster.latencies())
    decide = scaler or (lambda look, _: [planner.decide(look)] if scenario.autoscale else [])
    intervals = math.ceil(arrivals.duration_s / goals.interval_s)
    for number in range(intervals):
        began, now = number * goals.interval_s, (number + 1) * goals.interval_s
        sizes = pools.at(began)
        cluster.resize(sizes[Side.VERIFIER].ready, sizes[Side.DRAFT].ready, pools.curves)
        cluster.seen = Activity(seconds=goals.interval_s)
        cluster.run(now)
        out.gpu_hours += pools.gpus * goals.interval_s / 3600
        out.looks.append(Observation(now, sizes, cluster.seen))
        for decision in decide(out.looks[-1], cluster.prefilling):
            out.decisions.append((now, decision))
            if decision.change is not None:
                pools.scale(*decision.change, now)
        progress((number + 1) / intervals)
    out.bubbles_s, cluster.seen = cluster.bubbles_s, Activity(running=1)
    while cluster.seen.running + cluster.seen.waiting > 1e-3 and now < arrivals.duration_s + AFTER_S:
        cluster.run(now := now + goals.interval_s)
    out.latencies = cluster.latencies()
    return out


class _Pools:
    """When each worker is ready. One that starts is paid for; in an outage there is no machine to pay for."""

    def __init__(self, scenario: Scenario) -> None:
        self.curves = Curves(scenario.profile)
        self._scenario, self._down = scenario, False
        self._ready_at = {Side.VERIFIER: [0.0] * scenario.verifiers, Side.DRAFT: [0.0] * scenario.drafts}

    def at(self, now: float) -> dict[Side, PoolSize]:
        """Their sizes, with the incidents of that moment."""
        scenario = self._scenario
        incidents = [each for each in scenario.incidents if each.from_s <= now < each.until_s]
        others = [(each.acceptance,) for each in incidents if each.acceptance is not None]
        if (acceptance := min(others, default=scenario.profile.acceptance)) != self.curves.profile.acceptance:
            self.curves = Curves(scenario.profile.model_copy(update={"acceptance": acceptance}))
        self._down = any(each.drafts_down for each in incidents)
        if self._down:
            self._ready_at[Side.DRAFT] = [now + scenario.goals.drafts.start_s] * len(self._ready_at[Side.DRAFT])
        return {side: PoolSize(len(pool), sum(at <= now for at in pool)) for side, pool in self._ready_at.items()}

    @property
    def gpus(self) -> float:
        paid = [Side.VERIFIER] if self._down else list(Side)
        return sum(len(self._ready_at[side]) * self._scenario.goals.of(side).gpus for side in paid)

    def scale(self, side: Side, size: int, now: float) -> None:
        """The youngest go first."""
        self._ready_at[side] = [*self._ready_at[side], *[now + self._scenario.goals.of(side).start_s] * size][:size]
