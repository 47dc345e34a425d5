"""Runs every scaling policy on the seeds of one scenario.

Each rival runs twice. With "targets on", the router has latency targets and today's placement.
With "targets off", it holds nothing and places requests by sessions and cached prefixes, as release 0.4.0 did.

- fixed: the smallest constant pools that attain as much as Paceline with targets on, chosen with hindsight.
- HPA: Kubernetes' algorithm and defaults, scaling verifiers by requests without a first token and draft workers by
  busy time. A bisection on the first seed finds the queue target that attains most at no more cost than Paceline.
- KEDA: the same algorithm, with both pools scaled by requests in flight.
- Dynamo's thresholds: only the threshold mode of its planner. It adds a verifier above 40 % KV usage or a tenth of a
  context of queued prompts, and removes one below 10 % usage. The draft pool keeps its size.
- "from one verifier": Paceline without the initial pool, which it would otherwise keep for the first burst.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import cache
from statistics import fmean
from typing import NamedTuple

from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.simulation import Scaler, simulate
from paceline.autoscaler.planning.settings import Goals, PoolLimits
from paceline.common.types.workers import Side
from paceline.router.placement.load import PREFILL_TOKENS_PER_SESSION, Prefill, VerifierLoad

from bench.scaling.baselines import CHART_MAX_WORKERS, MAX_WORKERS, chart_scaler, dynamo_scaler, hpa_scaler, keda_scaler
from bench.scaling.scenarios import Case, read_once

HPA_QUEUE_TARGETS = (0.03, 0.08, 0.25, 0.5, 0.75, 1.0, 1.25, 1.5, 2.0, 3.0, 5.0, 9.0, 15.0, 45.0, 135.0)
KEDA_TARGET = 20  # requests in flight per verifier; a draft worker takes 16 times as many
RIVAL_INTERVAL_S = 10.0

MakeScaler = Callable[[Scenario], Scaler]


class Row(NamedTuple):
    policy: str
    has_targets: bool


OURS = Row("Paceline", True)
FIXED = Row("fixed", True)
HPA = Row("best HPA", True)
CHART_AUTOSCALER = Row("chart's autoscaler", True)
CHART_SESSIONS = Row("chart's hpa and keda", False)


class Result(NamedTuple):
    """Means over the seeds. Shares are in percent."""

    attainment: float
    worst: float
    possible: float
    refused: float
    gpu_hours: float
    mean_verifiers: float
    setting: str = ""


class SessionCountLoad(VerifierLoad):
    """Counts sessions and cached prefixes, but no queued prefill."""

    def cost(self, prefill: Prefill, now: float) -> float:
        return len(self.sessions) - prefill.cached_tokens.get(self.address, 0) / PREFILL_TOKENS_PER_SESSION


def _run(case: Case, has_targets: bool, make_scaler: MakeScaler | None, **overrides: object) -> Result:
    scenario = case.scenario.model_copy(update={"latency_targets": has_targets, **overrides})
    scaler = None
    if make_scaler is not None:
        rival_goals = scenario.goals.model_copy(update={"interval_s": RIVAL_INTERVAL_S})
        scenario = scenario.model_copy(update={"goals": overrides.get("goals", rival_goals)})
        scaler = make_scaler(scenario)
    load_type = VerifierLoad if has_targets else SessionCountLoad
    run = simulate(scenario, arrivals=case.arrivals, scaler=scaler, load_type=load_type, read=read_once)
    summary = run.summary()
    return Result(
        attainment=summary["attainment_%"],
        worst=summary["attainment_%"],
        possible=summary["best_possible_%"],
        refused=summary["refused_%"],
        gpu_hours=run.gpu_hours,
        mean_verifiers=fmean(observation.pools[Side.VERIFIER].desired for observation in run.observations),
    )


def _mean(results: Sequence[Result], setting: str = "") -> Result:
    return Result(
        attainment=fmean(result.attainment for result in results),
        worst=min(result.worst for result in results),
        possible=fmean(result.possible for result in results),
        refused=fmean(result.refused for result in results),
        gpu_hours=fmean(result.gpu_hours for result in results),
        mean_verifiers=fmean(result.mean_verifiers for result in results),
        setting=setting,
    )


def evaluate(
    seeds: Sequence[Case], has_targets: bool, make_scaler: MakeScaler | None = None, **overrides: object
) -> Result:
    return _mean([_run(case, has_targets, make_scaler, **overrides) for case in seeds])


def _fixed_pools(seeds: Sequence[Case], ours: Result) -> dict[Row, Result]:
    """Walk from the mean pool size of ``ours`` to the smallest that attains as much."""

    @cache
    def run(verifiers: int, drafts: int, has_targets: bool) -> Result:
        result = evaluate(seeds, has_targets, verifiers=verifiers, drafts=drafts)
        return result._replace(setting=f"{verifiers} + {drafts}")

    def attains(verifiers: int, drafts: int = 1) -> bool:
        return run(verifiers, drafts, True).attainment >= ours.attainment

    size = start = min(MAX_WORKERS, round(ours.mean_verifiers))
    while size < min(MAX_WORKERS, 2 * start) and not attains(size):
        size += 1
    while size > 1 and attains(size - 1):
        size -= 1
    sizes = (size - 1, 2) if size > 1 and attains(size - 1, 2) else (size, 1)
    return {Row(FIXED.policy, has_targets): run(*sizes, has_targets) for has_targets in (True, False)}


def _best_hpa(seeds: Sequence[Case], has_targets: bool, first_seed_gpu_hours: float) -> Result:
    """If every setting costs more than Paceline, the cheapest is the best."""
    tried: dict[float, Result] = {}

    def run(case: Case, queue: float) -> Result:
        return _run(case, has_targets, lambda _: hpa_scaler(queue, 1.0))

    def is_affordable(queue: float) -> bool:
        tried[queue] = run(seeds[0], queue)
        return tried[queue].gpu_hours <= first_seed_gpu_hours

    bisect_left(HPA_QUEUE_TARGETS, True, key=is_affordable)
    best = min(tried, key=lambda queue: (max(tried[queue].gpu_hours, first_seed_gpu_hours), -tried[queue].attainment))
    return _mean([tried[best], *(run(case, best) for case in seeds[1:])], f"queue {best:g}")


_RIVALS: dict[str, MakeScaler] = {
    "KEDA": lambda _: keda_scaler(KEDA_TARGET, 16 * KEDA_TARGET),
    "Dynamo's thresholds": lambda scenario: dynamo_scaler(scenario.profile.max_sessions),
}


def compare(seeds: Sequence[Case], *, quick: bool) -> dict[Row, Result]:
    ours = [_run(case, True, None, autoscale=True) for case in seeds]
    results = {OURS: _mean(ours)}
    if seeds[0].kind == "bursts":
        results[Row("Paceline, from one verifier", True)] = evaluate(seeds, True, autoscale=True, verifiers=1)
    if seeds[0].kind == "steady":
        limits = PoolLimits(max=CHART_MAX_WORKERS)
        goals = Goals(verifiers=limits, drafts=limits)
        results[CHART_AUTOSCALER] = evaluate(seeds, True, autoscale=True, goals=goals)
        results[CHART_SESSIONS] = evaluate(seeds, False, lambda _: chart_scaler())
    results |= _fixed_pools(seeds, results[OURS])
    for has_targets in () if quick else (True, False):
        results[Row(HPA.policy, has_targets)] = _best_hpa(seeds, has_targets, ours[0].gpu_hours)
        for policy, make_scaler in _RIVALS.items():
            results[Row(policy, has_targets)] = evaluate(seeds, has_targets, make_scaler)
    return results
