"""The planner with only goals, or with a wrong profile, on simulated verifiers that are far from its defaults."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from paceline.autoscaler.capacity_simulator.exact import ExactCluster
from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.simulation import SimulationResult, simulate
from paceline.autoscaler.capacity_simulator.workload import Arrivals
from paceline.autoscaler.planning.decision import Decision, Reason
from paceline.autoscaler.planning.observation import Observation, VerifierReport
from paceline.autoscaler.planning.planner import Planner
from paceline.autoscaler.planning.settings import Goals, PoolLimits, Profile
from paceline.autoscaler.planning.state import PlannerState
from paceline.common.types.workers import Side

from tests.unit.autoscaler.closed_loop import ClosedLoopCluster

FROM_S, UNTIL_S, END_S = 30, 180, 420
START_S = 15
MAX_VERIFIERS = 16
GOALS = Goals(verifiers=PoolLimits(max=MAX_VERIFIERS), drafts=PoolLimits(max=1))
TOO_FAST = Profile(step_ms=((1, 5), (1024, 6)), context_ms=0)
CLIENTS = {10: 90, 30: 60, 100: 60}  # by step time: three to four verifiers' worth
REQUESTS_PER_S = {10: 12, 30: 9, 100: 4}


def run(
    decide: Callable[[Observation], Decision],
    step_ms: int = 30,
    *,
    clients: int = 0,
    until_s: int = UNTIL_S,
    latency_targets: bool = True,
    **profile,
) -> SimulationResult:
    """Send requests of 100 tokens from ``clients`` that each wait for their response, or else at a fixed rate."""
    curve = [(rows, step_ms + 2 * rows) for rows in (1, 16, 32, 64, 128)]
    scenario = {
        "profile": {"step_ms": curve, "context_ms": 0, "step_tokens": 256, "max_sessions": 256, "k": 0} | profile,
        "goals": {"verifiers": {"start_s": START_S}},
        "verifiers": 1,
        "latency_targets": latency_targets,
    }
    count = (40 if clients else REQUESTS_PER_S[step_ms]) * (until_s - FROM_S)
    times = np.sort(np.random.default_rng(0).uniform(FROM_S, until_s, count))
    closed_loop = partial(ClosedLoopCluster, num_clients=clients, from_s=FROM_S, until_s=until_s)
    return simulate(
        Scenario.model_validate(scenario),
        arrivals=Arrivals(times, np.full(count, 10), np.full(count, 100), np.ones(count), until_s + END_S - UNTIL_S),
        scaler=lambda observation, _: [decide(observation)],
        exact_cluster=closed_loop if clients else ExactCluster,
    )


def without_reports(planner: Planner) -> Callable[[Observation], Decision]:
    """Verifiers up to 0.6.0 report nothing, so the planner's model stays wrong."""
    return lambda observation: planner.decide(replace(observation, report=VerifierReport()))


def sizes(result: SimulationResult, from_s: float = 0, until_s: float = np.inf) -> list[int]:
    return [each.pools[Side.VERIFIER].desired for each in result.observations if from_s <= each.now <= until_s]


def refused_after(result: SimulationResult, time_s: float) -> int:
    """Count the refusals from then on. A request is refused 30 s after its arrival."""
    latencies = result.latencies
    return int(np.sum(np.isinf(latencies.ttft_s) & (latencies.arrivals.times + 30 >= time_s)))


def last_decision(result: SimulationResult) -> Decision:
    return next(decision for at, decision in result.decisions if at == UNTIL_S)


@pytest.mark.parametrize("k", [0, 4], ids=["plain", "speculative"])
@pytest.mark.parametrize("is_closed", [True, False], ids=["closed loop", "open loop"])
@pytest.mark.parametrize("step_ms", [10, 30, 100])
def test_the_pool_follows_the_load_without_a_profile(step_ms: int, is_closed: bool, k: int) -> None:
    result = run(Planner(Profile(), GOALS).decide, step_ms, clients=CLIENTS[step_ms] * is_closed, k=k)
    assert sizes(result, until_s=FROM_S + 30)[-1] >= 3
    assert refused_after(result, FROM_S + 30 + START_S) == 0
    assert max(sizes(result)) <= (6 if is_closed else 10)
    assert sizes(result)[-1] == 1


def test_what_verifiers_report_replaces_a_wrong_profile() -> None:
    wrong = Profile(step_ms=TOO_FAST.step_ms, step_tokens=2, max_sessions=4096)
    assert sizes(run(Planner(wrong, GOALS).decide)) == sizes(run(Planner(Profile(), GOALS).decide))


@pytest.mark.parametrize("policy", ["joint", "threshold"])
@pytest.mark.parametrize("clients", [0, 60])
def test_a_wrong_model_is_overruled_and_does_not_shrink_the_pool_into_the_overload(clients: int, policy: str) -> None:
    planner = Planner(TOO_FAST, GOALS.model_copy(update={"policy": policy}))
    result = run(without_reports(planner), clients=clients, until_s=900)
    assert sizes(result, until_s=FROM_S + 30)[-1] > 1
    assert min(sizes(result, 120, 900)) >= 3
    assert refused_after(result, 180) == 0
    assert sizes(result)[-1] == 1


def test_a_new_leader_keeps_what_an_overload_has_shown() -> None:
    planners = [Planner(TOO_FAST, GOALS), Planner(TOO_FAST, GOALS)]

    def decide(observation: Observation) -> Decision:
        if observation.now == 200:
            stored = planners.pop(0).save(200).model_dump_json()
            planners[0].restore(PlannerState.model_validate_json(stored), 200)
        return without_reports(planners[0])(observation)

    result = run(decide, until_s=1400)
    assert min(sizes(result, 200, 1400)) >= 4
    assert refused_after(result, 200) == 0


def test_a_missed_target_grows_the_pool_without_any_queue() -> None:
    planner = Planner(Profile(), GOALS.model_copy(update={"policy": "threshold", "threshold": 1.0}))
    result = run(planner.decide, clients=60, latency_targets=False)
    first = next(decision for _, decision in result.decisions if decision.change == (Side.VERIFIER, 4))
    assert first.message == "the ITL target has been missed for 15 s"
    assert np.median(result.latencies.itl_s) < 0.075


def test_verifiers_with_few_sessions_are_not_overestimated() -> None:
    result = run(Planner(Profile(), GOALS).decide, 10, clients=28, max_sessions=8)
    assert 4 <= sizes(result, until_s=UNTIL_S)[-1] <= 6
    assert refused_after(result, FROM_S + 30 + START_S) == 0


@pytest.mark.parametrize(("goal", "value"), [("itl_ms", 10), ("ttft_ms", 10)])
def test_a_goal_below_one_step_is_named_and_not_chased(goal: str, value: float) -> None:
    result = run(Planner(Profile(), GOALS.model_copy(update={goal: value})).decide, clients=16, until_s=400)
    decision = next(decision for at, decision in result.decisions if at == 390)
    assert max(sizes(result)) <= 4
    assert decision.reason is Reason.UNREACHABLE
    assert f"more verifiers would not help: goals.{goal} is below the" in decision.message


@pytest.mark.parametrize(
    ("limited", "cause"),
    [({"refused": 5000}, "rate limit, budget"), ({"throttled": 200, "ttft_sum_s": 500}, "router.max_sessions")],
)
def test_the_limits_of_tenants_and_routers_are_named_and_add_no_verifiers(limited, cause: str) -> None:
    planner = Planner(Profile(), GOALS)

    def decide(observation: Observation) -> Decision:
        return planner.decide(replace(observation, activity=replace(observation.activity, **limited)))

    result = run(decide, clients=4)
    assert set(sizes(result)) == {1}
    assert last_decision(result).reason is Reason.THROTTLED
    assert cause in last_decision(result).message
