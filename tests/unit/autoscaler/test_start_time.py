"""The planner measures how long workers take to start."""

import pytest
from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.simulation import simulate
from paceline.autoscaler.planning.decision import Reason
from paceline.autoscaler.planning.observation import PoolSize
from paceline.autoscaler.planning.planner import Planner
from paceline.autoscaler.planning.settings import Goals, Profile
from paceline.autoscaler.planning.start_time import StartTime


@pytest.mark.parametrize(
    ("sizes", "samples_s"),
    [
        ([(1, 1), (3, 1), (4, 1), (4, 3), (4, 3), (4, 4)], [30, 40]),
        ([(1, 1), (2, 1), (1, 1), (2, 1), (2, 2)], [20]),
        ([(2, 2), (2, 1), (2, 2)], []),
        ([(2, 0), (2, 1), (2, 2)], []),
    ],
    ids=["overlapping", "cancelled", "briefly unready", "inherited"],
)
def test_only_requested_workers_are_timed(sizes, samples_s):
    start_time = StartTime(90)
    for index in range(1, len(sizes)):
        start_time.update(PoolSize(*sizes[index - 1]), PoolSize(*sizes[index]), 10 * index - 10, 10 * index)
    assert list(start_time.samples_s) == samples_s


def test_slow_starts_do_not_count_as_unschedulable_and_are_remembered():
    workload = {"duration_s": 600, "shape": [(0, 0.5), (600, 3)]}
    scenario = Scenario.model_validate({"workload": workload, "verifiers": 1, "goals": {"verifiers": {"start_s": 400}}})
    planner = Planner(Profile(), Goals())
    result = simulate(scenario, scaler=lambda observation, _: [planner.decide(observation)])
    assert Reason.UNSCHEDULABLE not in {decision.reason for _, decision in result.decisions}
    restarted = Planner(Profile(), Goals())
    restarted.restore(planner.save(0), 0)
    assert "verifiers start in 405 s" in restarted.decide(result.observations[-1]).evidence
