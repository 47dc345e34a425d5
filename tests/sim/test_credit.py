"""On credit, the engine waits neither for the network nor for a draft worker."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.workers import Side

from tests.sim.cluster import Cluster
from tests.sim.network import NetworkConditions
from tests.sim.properties import check, check_after_settling
from tests.sim.scenario import SCENARIOS, Scenario, scenario_for_seed
from tests.sim.workers import StepCost

DELAY_S = 0.002
PLAIN = Scenario(
    verifiers=1,
    drafts=1,
    arrivals_s=0.4,
    output=(100, 101),
    full_length=True,
    cost=StepCost(0.008, 0.0),
    network=NetworkConditions(DELAY_S, DELAY_S),
    speculation=(SpeculationParams(SpeculationMode.OFF),),
)
AUTO = replace(PLAIN, speculation=(SpeculationParams(),))


def idle_s(cluster: Cluster) -> float:
    """Run a cluster, and return the engine's idle time between its first step and its last."""
    check(cluster, cluster.run())
    steps = cluster.links[Side.VERIFIER, "t0"].worker.step_times
    return round(sum(start - end for (_, end), (start, _) in pairwise(steps)), 9)


@pytest.mark.parametrize("sessions", [1, 8])
def test_network_delay_leaves_the_engine_no_idle_time(sessions: int) -> None:
    assert idle_s(Cluster(0, replace(PLAIN, sessions=sessions))) == 0


def test_without_credit_every_step_waits_for_a_round_trip() -> None:
    assert idle_s(Cluster(0, replace(PLAIN, sessions=1, max_credits=(1,)))) == pytest.approx(99 * 2 * DELAY_S)


@pytest.mark.parametrize("sessions", [1, 8])
def test_a_frozen_draft_worker_costs_one_round_trip_after_the_first_prefill(sessions: int) -> None:
    cluster = Cluster(0, replace(AUTO, sessions=sessions, policy=replace(AUTO.policy, open_timeout_s=10)))
    cluster.links[Side.DRAFT, "d0"].network = NetworkConditions(drop=1, call_loss=1)
    assert idle_s(cluster) <= 2 * DELAY_S


@pytest.mark.parametrize("sessions", [1, 8])
def test_a_draft_worker_that_opens_sessions_but_never_drafts_costs_one_deadline(sessions: int) -> None:
    cluster = Cluster(0, replace(AUTO, sessions=sessions))
    cluster.links[Side.DRAFT, "d0"].network = NetworkConditions(drop=1)
    assert idle_s(cluster) <= AUTO.policy.draft_deadline_s + 4 * DELAY_S


def test_a_verifier_that_lost_a_round_is_told_to_release_its_session() -> None:
    network = NetworkConditions(delay_max_s=0.12, reorder=1.0)  # heartbeats overtake verdicts, and sessions move
    cluster = Cluster(2, replace(PLAIN, verifiers=2, output=(30, 31), max_credits=(1,), network=network))
    check(cluster, cluster.run())
    assert cluster.rounds.counters.verifier_resyncs
    check_after_settling(cluster)


def test_the_random_scenarios_exercise_the_whole_protocol() -> None:
    missing = {
        *("round_on_credit", "renewal", "recall", "spent_credit", "follow_up", "outdated_follow_up", "discarded_row"),
        *("accepted_from_model_tree", "accepted_from_branch", "accepted_from_lookup_in_tree"),
        *("tree_under_guardrail", "paused_session", "verifier_without_credit", "router_without_credit"),
    }
    for seed in range(4 * len(SCENARIOS)):
        cluster = Cluster(seed, scenario_for_seed(seed))
        cluster.run()
        missing -= set(cluster.world.occurred + Counter(router_without_credit=cluster.scenario.policy.credit == 1))
        if not missing:
            break
    assert not missing
