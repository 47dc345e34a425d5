"""Compares the two mechanisms that overlap drafting and verification with their simpler alternatives."""

from collections.abc import Callable, Mapping
from concurrent.futures import Executor, Future
from functools import cache, partial
from typing import NamedTuple

from bench.lib import stats
from bench.speculation.ablation.modes import Policy, serving_time_s
from bench.speculation.ablation.scenarios import Scenario
from bench.speculation.ablation.variants import ChainDrafter
from bench.speculation.replay.recording import Recording

BEST_SCENARIO_BAR = 1.03

_Serve = Callable[[Scenario, Policy, Recording, int], float]


class Comparison(NamedTuple):
    policy: Policy
    with_it: _Serve
    without: _Serve
    can_act: Callable[[Scenario], bool]


def _can_split(scenario: Scenario) -> bool:
    return not scenario.machine.shares_device and any(phase.streams > 1 for phase in scenario.phases)


def _can_branch(scenario: Scenario) -> bool:
    return not scenario.machine.shares_device and scenario.machine.draft is not None


_TWO_COHORTS = partial(serving_time_s, cohorts=2)
_CHAINS = partial(serving_time_s, drafter=ChainDrafter)

COMPARISONS = {
    "two cohorts, against one": Comparison(Policy.CHOSEN, _TWO_COHORTS, serving_time_s, _can_split),
    # Cohorts matter only while rounds wait, as they must in rejection mode and with a fixed K.
    "two cohorts, against one, always waiting": Comparison(Policy.WAITING, _TWO_COHORTS, serving_time_s, _can_split),
    "trees, against chains": Comparison(Policy.CHOSEN, serving_time_s, _CHAINS, _can_branch),
}


def measure(scenarios: Mapping[str, Scenario], recorded: Recording, seeds: range, pool: Executor) -> bool:
    print("SIMULATED; throughput with each mechanism, as a multiple of that without it")

    @cache  # comparisons share some runs
    def start(serve: _Serve, name: str, policy: Policy) -> list[Future[float]]:
        return [pool.submit(serve, scenarios[name], policy, recorded, seed) for seed in seeds]

    runs = {
        label: {
            name: [start(serve, name, comparison.policy) for serve in (comparison.with_it, comparison.without)]
            for name, scenario in scenarios.items()
            if comparison.can_act(scenario)
        }
        for label, comparison in COMPARISONS.items()
    }
    met = []
    for label, by_scenario in runs.items():
        print(f"{label}:")
        gains = []
        for name, (with_it, without) in by_scenario.items():
            gains.append(sum(run.result() for run in without) / sum(run.result() for run in with_it))
            print(f"  {name}: {gains[-1]:.3f}", flush=True)
        if gains:
            met.append(stats.goal_at_least(f"{label}, in its best scenario", max(gains), BEST_SCENARIO_BAR))
    return all(met)
