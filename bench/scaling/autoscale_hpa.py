"""Runs an HPA that is set for latency on the scenarios of `autoscale` that have their own bar, with the same seeds.

That benchmark limits the HPA to Paceline's cost, which often leaves only settings that serve few requests in time.
This one shows what an operator gets who pays more. It has no bar. --quick uses one seed.
"""

import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from bench.lib.arguments import base_parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from bench.scaling.autoscale import print_table
from bench.scaling.baselines import hpa_scaler
from bench.scaling.comparison import Result, Row, evaluate
from bench.scaling.scenarios import REPORTED_SEEDS, Case, cases

QUEUE_TARGET = 1.5  # requests without a first token, per verifier


def run_hpa(seeds: Sequence[Case]) -> dict[Row, Result]:
    return {
        Row(f"HPA, queue {QUEUE_TARGET}", has_targets): evaluate(
            seeds, has_targets, lambda _: hpa_scaler(QUEUE_TARGET, 1)
        )
        for has_targets in (True, False)
    }


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--trace", type=Path, action="append", default=[], metavar="FILE", help="as for `autoscale`")
    with benchmark_run(options) as arguments, ProcessPoolExecutor() as pool:
        seeds = REPORTED_SEEDS[:1] if arguments.quick else REPORTED_SEEDS
        by_seed = [cases(arguments.trace, seed, tuning=False) for seed in seeds]
        selected = [runs for runs in zip(*by_seed, strict=True) if runs[0].has_own_bar]
        for runs, results in zip(track(selected, "scenarios"), pool.map(run_hpa, selected), strict=True):
            print_table(runs[0].name, len(runs), results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
