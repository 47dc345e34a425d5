"""Runs only Paceline's autoscaler on the scenarios of `autoscale --short`, and then with a missing or wrong profile.

The first part has the seeds of that benchmark, and takes a small part of its time. The second runs the unmodified load
and the spike on verifiers that differ from the default profile: small steps are faster, and large ones slower. The
wrong profile makes them four times as fast as they are. "No reports" stands for verifiers up to 0.6.0, which do not
report their step times, so that the autoscaler's model stays wrong.

Bar: a missing or wrong profile costs at most 1 point. --quick skips the first part.
"""

import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.simulation import Scaler
from paceline.autoscaler.planning.observation import VerifierReport
from paceline.autoscaler.planning.planner import Planner
from paceline.autoscaler.planning.settings import Profile

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from bench.scaling.autoscale import MAX_DEFICIT_POINTS, print_table
from bench.scaling.comparison import OURS, Row, evaluate
from bench.scaling.scenarios import REPORTED_SEEDS, Case, cases

ACTUAL = Profile(step_ms=((1, 20), (64, 30), (128, 42), (1024, 240)))
TOO_FAST = Profile(step_ms=tuple((tokens, step_ms / 4) for tokens, step_ms in ACTUAL.step_ms))


def planner_with(profile: Profile, scenario: Scenario, *, has_reports: bool = True) -> Scaler:
    planner = Planner(profile, scenario.goals)
    return lambda seen, _: [planner.decide(seen if has_reports else replace(seen, report=VerifierReport()))]


def compare_profiles(case: Case) -> bool:
    run = partial(evaluate, [case], True, profile=ACTUAL, goals=case.scenario.goals)
    right = run(autoscale=True)
    measured = {
        Row("no profile", True): run(partial(planner_with, Profile())),
        Row("wrong profile", True): run(partial(planner_with, TOO_FAST)),
    }
    unmeasured = {
        Row("no reports and no profile", True): run(partial(planner_with, Profile(), has_reports=False)),
        Row("no reports and a wrong profile", True): run(partial(planner_with, TOO_FAST, has_reports=False)),
    }
    print_table(f"other verifiers, {case.name}", 1, {Row("right profile", True): right} | measured | unmeasured)
    deficit = right.attainment - min(result.attainment for result in measured.values())
    return stats.at_most("points below the right profile", deficit, MAX_DEFICIT_POINTS)


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--trace", type=Path, action="append", default=[], metavar="FILE", help="as for `autoscale`")
    with benchmark_run(options) as arguments:
        by_case = list(zip(*(cases(arguments.trace, seed, tuning=False) for seed in REPORTED_SEEDS), strict=True))
        for runs in track([] if arguments.quick else by_case, "scenarios"):
            seeds = runs if runs[0].has_own_bar else runs[:1]
            print_table(runs[0].name, len(seeds), {OURS: evaluate(seeds, True, autoscale=True)})
        met = [compare_profiles(runs[0]) for runs in by_case if runs[0].kind in {"steady", "spike"}]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
