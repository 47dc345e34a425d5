"""What it takes to answer a spike in time."""

from __future__ import annotations

from paceline.scaling.planning.settings import Goals, Profile
from paceline.scaling.planning.signals import Activity, Forecast, Observation, PoolSize
from paceline.scaling.simulator.scenario import Scenario
from paceline.scaling.simulator.simulation import simulate
from paceline.types.workers import Side


def expected_rate(first_token_s: float) -> float:
    forecast = Forecast(Profile(), Goals())
    seen = Activity(seconds=10, arrived=100, started=100, first_token_s=100 * first_token_s)
    forecast.add(Observation(0, dict.fromkeys(Side, PoolSize(1, 1)), seen))
    return forecast.demand().rate


def test_requests_that_wait_inside_verifiers_are_demand_but_no_more_than_came() -> None:
    assert expected_rate(0.3) == 10 < expected_rate(5) < expected_rate(50) == expected_rate(5000)


def test_a_pool_grows_again_at_once_while_load_climbs() -> None:
    workload = {"duration_s": 90, "shape": [(60, 3), (61, 8), (70, 8), (71, 11)]}
    given = {"workload": workload, "goals": {"verifiers": {"max": 99}}, "verifiers": 10, "autoscale": True}
    decisions = simulate(Scenario.model_validate(given)).decisions
    assert {at for at, each in decisions if each.change and each.change[0] is Side.VERIFIER} >= {70, 80}
