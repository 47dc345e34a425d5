"""Compares the SLO attainment and GPU-hours of Paceline's autoscaler with common alternatives, in the simulator.

The profile is the simulator's invented default, a draft worker costs a quarter of a verifier, and every autoscaler
starts with 6 verifiers and 1 draft worker. Paceline uses its defaults throughout. The scenarios are:

- the second half of the first --trace that lasts an hour, at twice its rate, unmodified and in four variations; without
  such a trace, Poisson arrivals;
- each --trace in full;
- a daily cycle of Poisson arrivals in two hours;
- an hour each of generated bursts that peak at 10 to 20 times the mean, with gaps of minutes.

The defaults were tuned on the first half hour of the Azure conversation trace and on other seeds (--tuning). Earlier
defaults have been run on the second half hour and on the Mooncake trace, so those are not clean hold-outs.

The baselines are chosen for each scenario with hindsight:

- fixed: the smallest constant pools that attain as much as Paceline.
- HPA: Kubernetes' algorithm and defaults, scaling verifiers by requests without a first token and draft workers by
  busy time. The best setting attains most at no more cost than Paceline; if all cost more, it is the cheapest. The
  queue target's grid grows until that setting lies inside. A busy target of 1 already keeps the draft pool minimal.
  Also shown is the cheapest setting that attains as much as Paceline, or else the one that attains most.
- KEDA: the same algorithm, with both pools scaled by requests in flight.
- Dynamo: its planner's published latency thresholds. It adds a verifier above 40 % KV usage or a tenth of a context of
  queued prompts, and removes one below 10 % usage. It has no draft pool, so that pool keeps its size.

Bars, in every scenario:
- Attainment is at most 1 point below the best HPA's.
- The cost is at most 1.15 times the fixed pools', or 0.75 times on a daily cycle.

--quick tries one HPA setting and one seed, and omits KEDA and Dynamo.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from paceline.scaling.simulator.simulation import Scaler, simulate
from paceline.types.workers import Side

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from bench.scaling.baselines import MAX_WORKERS, dynamo_scaler, hpa_scaler, keda_scaler
from bench.scaling.scenarios import Case, cases

MAX_DEFICIT_POINTS = 1.0
MAX_COST_RATIO, MAX_DAILY_COST_RATIO = 1.15, 0.75
HPA_QUEUE_TARGETS = (0.75, 1.0, 1.25, 1.5, 2.0, 3.0, 5.0)
MAX_GRID_EXTENSIONS = 6  # each by a factor of 3, which reaches targets at which an HPA never or always scales up
MIN_QUEUE_TARGET = 0.03  # at which one queued request already asks for every verifier
KEDA_TARGETS = (12, 20)  # requests in flight per verifier; a draft worker takes 16 times as many


class Result(NamedTuple):
    setting: str
    attainment: float  # percent
    gpu_hours: float
    mean_verifiers: float


def evaluate(case: Case, setting: str, scaler: Scaler | None = None, **overrides: object) -> Result:
    run = simulate(case.scenario.model_copy(update=overrides), arrivals=case.arrivals, scaler=scaler)
    mean_verifiers = fmean(observation.pools[Side.VERIFIER].desired for observation in run.observations)
    return Result(setting, run.summary()["attainment_%"], run.gpu_hours, mean_verifiers)


def best_within_cost(results: Sequence[Result], ours: Result) -> Result:
    if affordable := [result for result in results if result.gpu_hours <= ours.gpu_hours]:
        return max(affordable, key=lambda result: result.attainment)
    return min(results, key=lambda result: result.gpu_hours)


def cheapest_that_attains(results: Sequence[Result], ours: Result) -> Result:
    """Return the one with the highest attainment if none attains as much as ``ours``."""
    if sufficient := [result for result in results if result.attainment >= ours.attainment]:
        return min(sufficient, key=lambda result: result.gpu_hours)
    return max(results, key=lambda result: result.attainment)


def search_fixed(run: Callable[[int, int], Result], ours: Result) -> Result:
    """Walk from the mean pool size of ``ours`` to the smallest that attains as much."""

    def attains(verifiers: int) -> bool:
        return run(verifiers, 1).attainment >= ours.attainment

    size = start = min(MAX_WORKERS, round(ours.mean_verifiers))
    while size < min(MAX_WORKERS, 2 * start) and not attains(size):
        size += 1
    while size > 1 and attains(size - 1):
        size -= 1
    return cheapest_that_attains([run(size, 1), run(size, 0), run(max(1, size - 1), 2)], ours)


def search_hpa(run: Callable[[float, float], Result], ours: Result) -> tuple[list[Result], bool]:
    """Return the results of all settings tried, and whether the best queue target lies inside the grid."""
    targets = list(HPA_QUEUE_TARGETS)

    def best_index() -> int:
        results = [run(target, 1.0) for target in targets]
        best = best_within_cost(results, ours)
        ties = [index for index, result in enumerate(results) if result[1:] == best[1:]]
        return min(ties, key=lambda index: abs(2 * index - len(targets) + 1))

    for _ in range(MAX_GRID_EXTENSIONS):
        matched = any(run(target, 1.0).attainment >= ours.attainment for target in targets)
        if best_index() == 0 or (not matched and targets[0] > MIN_QUEUE_TARGET):
            targets.insert(0, targets[0] / 3)
        elif best_index() == len(targets) - 1:
            targets.append(targets[-1] * 3)
    index = best_index()
    return [*(run(target, 1.0) for target in targets), run(targets[index], 0.9)], 0 < index < len(targets) - 1


def compare(case: Case, *, quick: bool) -> tuple[dict[str, Result], bool]:
    """Return each autoscaler's result, and whether the best HPA lies inside its grid."""

    @cache
    def fixed(verifiers: int, drafts: int) -> Result:
        return evaluate(case, f"{verifiers} + {drafts}", verifiers=verifiers, drafts=drafts)

    @cache
    def hpa(queue: float, busy: float) -> Result:
        return evaluate(case, f"queue {queue:.3g}, busy {busy:g}", hpa_scaler(queue, busy))

    ours = evaluate(case, "defaults", autoscale=True)
    hpas, inside = ([hpa(1.5, 1.0)], True) if quick else search_hpa(hpa, ours)
    results = {
        "Paceline": ours,
        "fixed": search_fixed(fixed, ours),
        "best HPA": best_within_cost(hpas, ours),
        "HPA, as good": cheapest_that_attains(hpas, ours),
    }
    if not quick:
        kedas = [evaluate(case, f"{target} in flight", keda_scaler(target, 16 * target)) for target in KEDA_TARGETS]
        results["KEDA"] = cheapest_that_attains(kedas, ours)
        results["Dynamo"] = evaluate(case, "defaults", dynamo_scaler(case.scenario.profile.max_sessions))
    return results, inside


def report(case: Case, results: dict[str, Result], *, inside: bool) -> bool:
    print(f"{case.name:42}attained %  GPU-hours")
    for scaler, result in results.items():
        print(f"  {scaler:16}{result.setting:24}{result.attainment:10.2f}{result.gpu_hours:11.2f}")
    ours = results["Paceline"]
    deficit, cost_ratio = results["best HPA"].attainment - ours.attainment, ours.gpu_hours / results["fixed"].gpu_hours
    met = stats.at_most("points below the best HPA", deficit, MAX_DEFICIT_POINTS, heading=case.name)
    cost_goal = MAX_DAILY_COST_RATIO if case.is_daily else MAX_COST_RATIO
    met &= stats.at_most("cost relative to fixed", cost_ratio, cost_goal, heading=case.name)
    return met and (inside or stats.bars({"the best HPA lies inside its grid:": False}))


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument(
        "--trace",
        type=Path,
        action="append",
        default=[],
        metavar="FILE",
        help="a request trace, as for `paceline simulate`; may be repeated",
    )
    options.add_argument("--tuning", action="store_true", help="use the half hour and the seeds that are for tuning")
    with benchmark_run(options) as arguments, ProcessPoolExecutor() as pool:
        selected = list(cases(arguments.trace, tuning=arguments.tuning, num_seeds=1 if arguments.quick else 2))
        comparisons = pool.map(partial(compare, quick=arguments.quick), selected)
        num_met = 0
        with progress("scenarios", len(selected)) as step:
            for case, (results, inside) in zip(selected, comparisons, strict=True):
                num_met += report(case, results, inside=inside)
                step()
        print(f"{num_met} of {len(selected)} scenarios are within their limits")
    return 0 if num_met == len(selected) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
