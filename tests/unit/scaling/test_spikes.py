"""The planner's reaction to spikes, bursts and gradual changes of the load."""

from __future__ import annotations

import math

import numpy as np
import pytest
from paceline.scaling.planning.arrivals import ArrivalForecast
from paceline.scaling.planning.settings import Goals, Profile
from paceline.scaling.planning.signals import Activity, Forecast
from paceline.scaling.simulator.scenario import Scenario
from paceline.scaling.simulator.simulation import simulate
from paceline.types.workers import Side

from bench.scaling.bursts import Bursts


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
    assert {at for at, decision in decisions if decision.change and decision.change[0] is Side.VERIFIER} >= {80, 90}


def forecast_after(rates, **goals) -> ArrivalForecast:
    forecast = ArrivalForecast(Goals(**goals))
    for rate in rates:
        forecast.add(10 * rate, 10)
    return forecast


def burst(rate: float) -> list[float]:
    return [0] * 20 + [rate] * 4


def test_the_reserve_follows_recurring_bursts_and_ignores_a_rare_larger_one() -> None:
    rates = burst(30) * 6 + burst(45) + burst(30) * 6 + [0] * 20
    assert (forecast_after(rates).current_rate, forecast_after(rates).burst_rate()) == (0, 30)
    assert forecast_after(rates, burst_quantile=1).burst_rate() == 45
    assert forecast_after(rates, burst_quantile=0).burst_rate() == 0


def test_a_burst_of_one_interval_is_not_averaged_away() -> None:
    assert forecast_after(([0] * 20 + [28]) * 5).burst_rate() == pytest.approx(280 / (10 + 4))


def test_the_reserve_ends_with_the_window() -> None:
    assert [forecast_after(burst(30) + [0] * idle).burst_rate() for idle in (350, 360)] == [30, 0]


def test_steady_traffic_outweighs_a_single_spike() -> None:
    spike = [10] * 30 + [30] * 9
    assert [forecast_after(spike + [10] * after).burst_rate() for after in (10, 200)] == [30, 0]


def test_noise_and_gradual_changes_are_not_bursts() -> None:
    day = 10 + 7 * np.sin(np.arange(720) * 2 * math.pi / 720)
    rates = np.random.default_rng(0).poisson(10 * day) / 10
    assert not any(interval.burst_rate for interval in forecast_after(rates, burst_window_s=7200).history)


def test_a_ramp_is_extrapolated_by_the_start_up_time() -> None:
    assert forecast_after(np.arange(100, 200)).current_rate == pytest.approx(199 + 9, abs=2)


def test_bursts_after_the_first_meet_the_targets() -> None:
    arrivals = Bursts((20, 21), (240, 300), 0.0, 20, prompt_tokens=1000, output_tokens=200, duration_s=900).arrivals(0)
    result = simulate(Scenario(verifiers=1, autoscale=True), arrivals=arrivals)
    arrived = np.array([observation.activity.arrived for observation in result.observations])
    later = result.latencies.arrivals.times > 10 * np.argmax(arrived > 50) + 200
    assert later.sum() > 500
    assert np.mean(result.latencies.ttft_s[later] <= 2) > 0.95
