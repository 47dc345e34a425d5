"""Compares the SLO attainment and GPU-hours of Paceline's autoscaler with common alternatives, in the simulator.

The profile is the simulator's invented default, a draft worker costs a quarter of a verifier, and every autoscaler
starts with 6 verifiers and 1 draft worker. Paceline uses its defaults throughout. The scenarios are:

- the second half of the first --trace that lasts an hour, at twice its rate, unmodified and in four variations; without
  such a trace, Poisson arrivals;
- each --trace in full, with its prefix reuse in caches that never evict;
- a daily cycle of Poisson arrivals in two hours;
- an hour each of generated bursts that peak at 10 to 20 times the mean, with gaps of minutes.

Results are means of five seeds, and refused requests count as late. The best possible share is that of requests whose
first token would be in time on an idle verifier that has cached all earlier prompts. `bench/scaling/comparison.py`
describes the policies.

The defaults were tuned on the first half hour of the Azure conversation trace and on other seeds (--tuning). The second
half hour and the Mooncake trace have been looked at before, so they are not clean hold-outs.

Bars:
- The spike: at least 93 % in time.
- A trace with prefix reuse: at least 0.9 of the best possible share.
- The unmodified load: at least 99 % with each of the chart's default policies.
- Every scenario: at most 1 point below the best HPA, and at most 1.15 times the fixed pools' cost, or 0.75 times on a
  daily cycle. Both baselines have the router's latency targets too. The HPA's bar is easy to meet, because few of its
  settings are as cheap as Paceline; `autoscale_hpa` runs a costlier one.

--quick uses one seed and no rival autoscaler.
"""

import sys
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from bench.scaling.comparison import CHART_AUTOSCALER, CHART_SESSIONS, FIXED, HPA, OURS, Result, Row, compare
from bench.scaling.scenarios import REPORTED_SEEDS, TUNING_SEEDS, Case, cases

MAX_DEFICIT_POINTS = 1.0
MAX_COST_RATIO, MAX_DAILY_COST_RATIO = 1.15, 0.75
MIN_SPIKE_ATTAINMENT = 93
MIN_SHARE_OF_POSSIBLE = 0.9
MIN_CHART_ATTAINMENT = 99


def print_table(name: str, num_seeds: int, results: Mapping[Row, Result]) -> None:
    print(f"{name}; seeds: {num_seeds}")
    print(f"  {'policy':48}{'targets':8}in time %  worst seed  possible %  refused %  GPU-hours")
    for row, result in results.items():
        policy = f"{row.policy}, {result.setting}" if result.setting else row.policy
        shares = f"{result.attainment:9.2f}{result.worst:12.2f}{result.possible:12.2f}{result.refused:11.2f}"
        print(f"  {policy:48}{'on' if row.has_targets else 'off':8}{shares}{result.gpu_hours:11.2f}")


def judge(case: Case, results: Mapping[Row, Result]) -> bool:
    ours = results[OURS]
    cost_goal = MAX_DAILY_COST_RATIO if case.kind == "daily" else MAX_COST_RATIO
    met = stats.goal_at_most("cost relative to fixed", ours.gpu_hours / results[FIXED].gpu_hours, cost_goal)
    if HPA in results:
        met &= stats.at_most("points below the best HPA", results[HPA].attainment - ours.attainment, MAX_DEFICIT_POINTS)
    if case.kind == "spike":
        met &= stats.at_least("percent in time", ours.attainment, MIN_SPIKE_ATTAINMENT)
    if case.kind == "prefixes":
        met &= stats.at_least(
            "fraction of the best possible share", ours.attainment / ours.possible, MIN_SHARE_OF_POSSIBLE
        )
    for row in (CHART_AUTOSCALER, CHART_SESSIONS) if case.kind == "steady" else ():
        met &= stats.at_least(f"percent in time with the {row.policy}", results[row].attainment, MIN_CHART_ATTAINMENT)
    return met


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
    options.add_argument("--short", action="store_true", help="use one seed for the scenarios without their own bar")
    with benchmark_run(options) as arguments, ProcessPoolExecutor() as pool:
        seeds = TUNING_SEEDS if arguments.tuning else REPORTED_SEEDS
        by_seed = [cases(arguments.trace, seed, tuning=arguments.tuning) for seed in seeds]
        selected = [
            runs[:1] if arguments.quick or (arguments.short and not runs[0].has_own_bar) else runs
            for runs in zip(*by_seed, strict=True)
        ]
        comparisons = pool.map(partial(compare, quick=arguments.quick), selected)
        num_met = 0
        with progress("scenarios", len(selected)) as step:
            for runs, results in zip(selected, comparisons, strict=True):
                print_table(runs[0].name, len(runs), results)
                num_met += judge(runs[0], results)
                step()
        print(f"{num_met} of {len(selected)} scenarios passed")
    return 0 if num_met == len(selected) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
