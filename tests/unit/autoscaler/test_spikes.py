"""The planner's reaction to spikes, bursts and gradual changes of the load."""

import math

import numpy as np
import pytest
from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.simulation import simulate
from paceline.autoscaler.capacity_simulator.workload import Arrivals
from paceline.autoscaler.planning.arrivals import ArrivalForecast
from paceline.autoscaler.planning.observation import Activity
from paceline.autoscaler.planning.settings import Goals
from paceline.autoscaler.planning.signals import Forecast
from paceline.common.types.workers import Side

from bench.scaling.bursts import Bursts


def expected_rate(ttft_s: float) -> float:
    forecast = Forecast(Goals())
    activity = Activity(duration_s=10, arrived=100, started=100, ttft_sum_s=100 * ttft_s)
    forecast.add(activity, 90)
    return forecast.demand().requests_per_s


def test_backlog_inside_verifiers_counts_as_demand_up_to_recent_arrivals() -> None:
    assert expected_rate(0.3) == 10 < expected_rate(5) < expected_rate(50) == expected_rate(5000)


def test_a_pool_grows_again_at_once_while_load_climbs() -> None:
    workload = {"duration_s": 90, "shape": [(60, 3), (61, 8), (70, 8), (71, 11)]}
    scenario = {"workload": workload, "goals": {"verifiers": {"max": 99}}, "verifiers": 10, "autoscale": True}
    decisions = simulate(Scenario.model_validate(scenario)).decisions
    assert {at for at, decision in decisions if decision.change and decision.change[0] is Side.VERIFIER} >= {75, 85}


def forecast_after(rates, **goals) -> ArrivalForecast:
    forecast = ArrivalForecast(Goals(**goals))
    for rate in rates:
        forecast.add(10 * rate, 10, 90)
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
    assert [forecast_after(burst(30) * 2 + [0] * idle).burst_rate() for idle in (320, 360)] == [30, 0]


def test_a_burst_that_does_not_recur_is_forgotten_sooner_unless_the_window_is_set() -> None:
    assert [forecast_after(burst(30) + [0] * idle).burst_rate() for idle in (80, 90)] == [30, 0]
    assert forecast_after(burst(30) + [0] * 350, burst_window_s=3600).burst_rate() == 30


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
    later = result.latencies.arrivals.times > result.observations[np.argmax(arrived > 25)].now + 200
    assert later.sum() > 500
    assert np.mean(result.latencies.ttft_s[later] <= 2) > 0.95


def sudden_spike(at_s: float) -> Arrivals:
    rng = np.random.default_rng(0)
    times = np.sort(np.append(rng.uniform(0, at_s, int(5 * at_s)), rng.uniform(at_s, at_s + 60, 15 * 60)))
    prompts = np.ceil(rng.gamma(2, 500, len(times))).astype(int)
    return Arrivals(times, prompts, np.full(len(times), 200), np.ones(len(times)), at_s + 60)


@pytest.mark.parametrize("at_s", [60, 62, 64])
def test_the_pool_grows_within_ten_seconds_of_a_spike(at_s) -> None:
    result = simulate(Scenario(verifiers=3, autoscale=True), arrivals=sudden_spike(at_s))
    changes = [(at, *decision.change) for at, decision in result.decisions if decision.change]
    assert at_s < next(at for at, side, size in changes if side is Side.VERIFIER and size >= 5) <= at_s + 10


def test_with_latency_targets_an_overload_makes_only_the_excess_late() -> None:
    def in_time(latency_targets: bool) -> float:
        scenario = Scenario(verifiers=2, latency_targets=latency_targets)
        return simulate(scenario, arrivals=sudden_spike(1)).summary()["attainment_%"]

    assert in_time(False) < 15
    assert in_time(True) > 65


def test_the_pool_is_sized_for_the_long_prompts_that_are_held_too() -> None:
    forecast = Forecast(Goals())
    for observation in simulate(Scenario(verifiers=1, latency_targets=True), arrivals=sudden_spike(1)).observations:
        forecast.add(observation.activity, 90)
    assert forecast.demand().prefill_tokens == pytest.approx(1000, rel=0.1)


@pytest.mark.parametrize(("goals", "shrinks_at"), [({"burst_window_s": 800}, 325), ({"burst_quantile": 0}, 130)])
def test_a_new_autoscaler_keeps_an_idle_pool_for_the_first_burst(goals, shrinks_at) -> None:
    scenario = {"workload": {"rate": 0.2, "duration_s": 400}, "goals": goals, "verifiers": 6, "autoscale": True}
    decisions = simulate(Scenario.model_validate(scenario)).decisions
    assert next(at for at, decision in decisions if decision.change) == shrinks_at
