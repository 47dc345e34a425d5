"""The planner's reaction to load spikes."""

from __future__ import annotations

from paceline.scaling.planning.settings import Goals, Profile
from paceline.scaling.planning.signals import Activity, Forecast
from paceline.scaling.simulator.scenario import Scenario
from paceline.scaling.simulator.simulation import simulate
from paceline.types.workers import Side


def expected_rate(ttft_s: float) -> float:
    forecast = Forecast(Profile(), Goals())
    activity = Activity(duration_s=10, arrived=100, started=100, ttft_sum_s=100 * ttft_s)
    forecast.add(activity)
    return forecast.demand().requests_per_s


def test_backlog_inside_verifiers_counts_as_demand_up_to_recent_arrivals() -> None:
    assert expected_rate(0.3) == 10 < expected_rate(5) < expected_rate(50) == expected_rate(5000)


def test_a_pool_grows_again_at_once_while_load_climbs() -> None:
    workload = {"duration_s": 90, "shape": [(60, 3), (61, 8), (70, 8), (71, 11)]}
    scenario = {"workload": workload, "goals": {"verifiers": {"max": 99}}, "verifiers": 10, "autoscale": True}
    decisions = simulate(Scenario.model_validate(scenario)).decisions
    assert {at for at, decision in decisions if decision.change and decision.change[0] is Side.VERIFIER} >= {70, 80}
