"""Simulated clusters match plain decoding, finish every request, and keep stalls within their deadlines."""

from collections import Counter
from dataclasses import asdict, replace
from typing import Any

import pytest
from paceline.common.types.messages import SessionOpen
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.workers import Side
from paceline.router.rounds.sessions.session import SessionSpec

from tests.sim.cluster import DRAIN_TIMEOUT_S, HEARTBEAT_S, Cluster
from tests.sim.network import NetworkConditions
from tests.sim.properties import check, check_after_settling
from tests.sim.scenario import FAULTY_TREES, TREES, Outcome, Scenario, scenario_for_seed
from tests.sim.workers import SimDraft, StepCost, decode_without_speculation

# For the tests of when a round waits for drafts.
SERIAL = replace(Scenario().policy, draft_ahead="never")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if metafunc.function is test_every_request_finishes_with_the_targets_own_tokens:
        metafunc.parametrize("seed", range(metafunc.config.getoption("seeds")))


def run(seed: int, scenario: Scenario) -> tuple[Cluster, list[Outcome]]:
    cluster = Cluster(seed, scenario)
    outcomes = cluster.run()
    check(cluster, outcomes)
    return cluster, outcomes


def test_every_request_finishes_with_the_targets_own_tokens(seed: int) -> None:
    try:
        check_after_settling(run(seed, scenario_for_seed(seed))[0])
    except AssertionError as error:
        pytest.fail(f"{error}\nreplay: .venv/bin/python -m tests.sim.replay {seed}")


def test_a_request_that_the_last_verifier_refuses_as_it_drains_is_told_so() -> None:
    _, outcomes = run(1931, replace(scenario_for_seed(1931), guardrail_changes=4))
    assert [str(outcome.error) for outcome in outcomes if outcome.spec.session_id == "s4"] == [
        "the verifier is draining"
    ]


def test_predictions_and_long_lookups_survive_faults(request: pytest.FixtureRequest) -> None:
    def predict(spec: SessionSpec) -> tuple[int, ...]:
        tokens, _ = decode_without_speculation(
            SessionOpen("s", 1, "plain", spec.prompt, len(spec.prompt), spec.sampling)
        )
        return (*tokens[2:20], 1, 2, *tokens[23:])

    moved = []
    for seed in range(max(12, request.config.getoption("seeds") // 10)):
        scenario = replace(scenario_for_seed(seed), predict=predict, speculation=(SpeculationParams(),))
        _, outcomes = run(seed, replace(scenario, policy=replace(scenario.policy, max_lookup_tokens=63)))
        moved += [
            commit for item in outcomes for commit in item.commits if commit.lease_epoch > item.commits[0].lease_epoch
        ]
    assert any(commit.drafter == "prediction" and commit.verdict.accepted > 11 for commit in moved)


@pytest.mark.parametrize("seed", [4, 5, 13, 19])
def test_the_same_seed_gives_the_same_transcript(seed: int) -> None:
    first, second = (run(seed, scenario_for_seed(seed))[0] for _ in range(2))
    assert first.world.transcript == second.world.transcript


@pytest.mark.parametrize("seed", range(6))
def test_draft_worker_faults_stall_a_request_for_at_most_a_draft_deadline_and_a_few_steps(seed: int) -> None:
    scenario = Scenario(
        verifiers=1, draft_faults=6, slow_draft_rate=0.3, network=NetworkConditions(), fault_window_s=0.6
    )
    _, outcomes = run(seed, scenario)
    steps_s = 6 * 0.012  # other sessions' prefill, the running step, the request's own step, and the network
    assert max(outcome.longest_stall_s for outcome in outcomes) < scenario.policy.draft_deadline_s + steps_s


@pytest.mark.parametrize("seed", range(4))
def test_a_lost_round_stalls_a_request_for_at_most_a_few_heartbeats_and_a_reopen(seed: int) -> None:
    scenario = Scenario(network=NetworkConditions(drop=0.02), arrivals_s=0.05)
    cluster, outcomes = run(seed, scenario)
    policy = scenario.policy
    dropped = sum("dropped" in line for line in cluster.world.transcript)
    bound = (3 * HEARTBEAT_S + policy.open_timeout_s + 0.1) * max(1, dropped)
    assert max(outcome.longest_stall_s for outcome in outcomes) < bound


@pytest.mark.parametrize("seed", range(4))
def test_workers_release_all_sessions_after_the_requests_end(seed: int) -> None:
    cluster, _ = run(seed, Scenario(cancel_rate=0.4))
    cluster.settle()
    for link in cluster.links.values():
        worker = link.worker
        num_sessions = worker.verifier.sessions if hasattr(worker, "verifier") else worker.worker.sessions
        assert num_sessions == 0, worker.address


@pytest.mark.parametrize("seed", range(36))
def test_poisoned_sessions_fail_without_affecting_other_sessions(seed: int) -> None:
    """``check`` compares the other sessions' tokens with plain decoding."""
    base = Scenario(verifiers=1 + seed % 4, poisoned=1 + seed % 3, arrivals_s=0.02, output=(30, 50))
    cluster, outcomes = run(seed, replace(base, verifier_faults=seed % 2) if seed > 20 else base)
    failed = [outcome.spec.session_id for outcome in outcomes if outcome.error is not None]
    assert set(failed) <= cluster.world.poison.keys()
    for session_id in failed:
        lines = [line for line in cluster.world.transcript if f"{session_id} fails on" in line]
        assert 1 <= len(lines) <= 2


def sessions_at_exit(cluster: Cluster) -> list[int]:
    """Return the number of sessions that each drained worker still had when it exited."""
    return [int(line.split()[-2]) for line in cluster.world.transcript if " has left with " in line]


@pytest.mark.parametrize("seed", range(16))
def test_a_draining_worker_exits_empty_and_no_request_is_refused(seed: int) -> None:
    scenario = Scenario(sessions=8, drains=1, fault_window_s=0.2, output=(150, 200))
    cluster, outcomes = run(seed, scenario)
    cluster.settle()
    assert sessions_at_exit(cluster) == [0]
    assert not any(outcome.refused for outcome in outcomes)
    assert max(outcome.longest_stall_s for outcome in outcomes) < DRAIN_TIMEOUT_S / 2


@pytest.mark.parametrize("seed", range(32))
def test_draining_with_little_spare_capacity_loses_no_token(seed: int) -> None:
    """``check`` compares the tokens, and fails if a running request was refused."""
    network = NetworkConditions(delay_max_s=0.01, duplicate=0.1, call_loss=0.03)
    tight = Scenario(verifiers=3, sessions=12, drains=8, verifier_max_sessions=5, output=(50, 150), network=network)
    run(seed, tight)


@pytest.mark.parametrize("cohorts", [1, 2])
def test_the_number_of_cohorts_does_not_change_the_output(cohorts: int) -> None:
    base = Scenario(verifiers=1, sessions=12)
    check(*run(11, replace(base, policy=replace(base.policy, cohorts=cohorts))))


SINGLE_SESSION = Scenario(
    policy=SERIAL,
    verifiers=1,
    drafts=1,
    sessions=1,
    output=(300, 301),
    full_length=True,
    network=NetworkConditions(delay_min_s=0.0001, delay_max_s=0.0003),
)
OFF, AUTO = SpeculationParams(SpeculationMode.OFF), SpeculationParams(drafter="model")


def run_single_session(seed: int, speculation: SpeculationParams, draft_run_s: float) -> tuple[float, int]:
    """Return the virtual seconds from the first token to the end, and the number of draft requests."""
    scenario = replace(SINGLE_SESSION, speculation=(speculation,), draft_run_s=(draft_run_s, 1.2 * draft_run_s))
    cluster, (outcome,) = run(seed, scenario)
    num_draft_requests = sum("▶ d0" in line for line in cluster.world.transcript)
    return outcome.event_times[-1] - outcome.event_times[1], num_draft_requests


@pytest.mark.parametrize("draft_run_s", [0.0004, 0.002, 0.02])
def test_auto_speculation_speeds_up_with_fast_drafters_and_backs_off_from_slow_ones(draft_run_s: float) -> None:
    seeds = (1, 2, 4, 8)
    plain = [run_single_session(seed, OFF, draft_run_s)[0] for seed in seeds]
    auto = [run_single_session(seed, AUTO, draft_run_s) for seed in seeds]
    assert min(plain_s / seconds for plain_s, (seconds, _) in zip(plain, auto, strict=True)) > 0.95
    is_profitable = draft_run_s < 0.01
    assert (sum(plain) / sum(seconds for seconds, _ in auto) > 1.5) == is_profitable
    assert is_profitable or max(num_draft_requests for _, num_draft_requests in auto) < 10


def test_no_drafts_are_requested_while_the_verifier_is_compute_bound() -> None:
    scenario = replace(SINGLE_SESSION, speculation=(AUTO,), cost=StepCost(step_s=0.0001, row_s=0.02))
    cluster, _ = run(1, scenario)
    assert cluster.links[Side.DRAFT, "d0"].worker.received_tasks == []


@pytest.mark.parametrize("mode", [SpeculationMode.AUTO, SpeculationMode.FIXED])
def test_draft_requests_carry_cost_estimates_only_in_auto_mode(mode: SpeculationMode) -> None:
    scenario = replace(SINGLE_SESSION, speculation=(SpeculationParams(mode, 4),), draft_run_s=(0.0004, 0.0005))
    cluster, _ = run(0, scenario)
    worker = cluster.links[Side.DRAFT, "d0"].worker
    assert isinstance(worker, SimDraft)
    priced = [task for task in worker.received_tasks[5:] if task.token_us]
    assert len(priced) == (len(worker.received_tasks[5:]) if mode is SpeculationMode.AUTO else 0)
    assert all(0 < task.token_us <= 6000 for task in priced)
    assert all(0 < task.row_us < 200 for task in priced)


def makespan_s(cohorts: int, cost: StepCost, draft_run_s: tuple[float, float]) -> float:
    """Virtual seconds until sixteen sessions of 100 tokens have ended."""
    fast_network = NetworkConditions(delay_min_s=0.0001, delay_max_s=0.0003)
    base = Scenario(verifiers=1, drafts=1, sessions=16, arrivals_s=0.01, output=(100, 101), network=fast_network)
    drafting = tuple(SpeculationParams(SpeculationMode.FIXED, k) for k in (0, 0, 3, 4, 5, 6))
    policy = replace(SERIAL, cohorts=cohorts)
    scenario = replace(base, cost=cost, draft_run_s=draft_run_s, policy=policy, speculation=drafting)
    return run(3, scenario)[0].world.now


@pytest.mark.parametrize(
    ("cost", "draft_run_s", "best"),
    [
        (StepCost(0.004, 0.0001), (0.0001, 0.0002), 1),  # n-gram drafts
        (StepCost(0.004, 0.0001), (0.010, 0.011), 1),  # verify time nearly flat
        (StepCost(0.001, 0.0004), (0.010, 0.011), 2),  # verify time grows with the rows, drafting takes half of it
    ],
)
def test_two_cohorts_win_only_if_verification_grows_with_the_rows(
    cost: StepCost, draft_run_s: tuple[float, float], best: int
) -> None:
    assert min((1, 2), key=lambda count: makespan_s(count, cost, draft_run_s)) == best


FEATURE_SPECULATION = (SpeculationParams(drafter="checked"), SpeculationParams(SpeculationMode.FIXED, 4, "checked"))
WITH_FEATURES = Scenario(verifiers=1, drafts=1, features=True, output=(40, 60), speculation=FEATURE_SPECULATION)


FEATURE_FAULTS: dict[str, Any] = {
    "feature_break_rate": 0.08,
    "feature_capacity": 260,
    "draft_faults": 3,
    "verifier_faults": 1,
}


def count_draft_requests(cluster: Cluster) -> tuple[int, int]:
    """Return the numbers of draft requests with and without all their features."""
    return sum(drafter.drafted for drafter in cluster.feature_drafters), sum(
        drafter.starved for drafter in cluster.feature_drafters
    )


@pytest.mark.parametrize("seed", range(3))
def test_features_arrive_before_draft_requests(seed: int) -> None:
    cluster, outcomes = run(seed, replace(WITH_FEATURES, sessions=4))
    fed, starved = count_draft_requests(cluster)
    assert fed > 10 * starved
    commits = [commit for outcome in outcomes for commit in outcome.commits]
    assert any(commit.verdict.accepted for commit in commits if commit.drafter == "checked")


def test_late_or_lost_features_only_reduce_drafting() -> None:
    """Streams break every few messages and the drafter is short of memory. ``run`` checks outputs and features."""
    counts = [
        count_draft_requests(run(seed, replace(WITH_FEATURES, drafts=2, sessions=10, **FEATURE_FAULTS))[0])
        for seed in range(8)
    ]
    # A seed's faults may keep the drafters down throughout, so not every seed exercises both cases.
    assert sum(1 for fed, starved in counts if fed and starved) >= 6, counts


def test_restarted_draft_workers_get_features_backfilled() -> None:
    scenario = replace(WITH_FEATURES, sessions=3, draft_faults=2, arrivals_s=0.01, fault_window_s=0.3, outage_max_s=0.1)
    restarted = [drafter for seed in range(4) for drafter in run(seed, scenario)[0].feature_drafters[1:]]
    assert any(drafter.drafted for drafter in restarted)


def test_sessions_on_a_verifier_without_features_use_another_drafter() -> None:
    speculation = (SpeculationParams(SpeculationMode.FIXED, 4),)  # uses the default drafter, which reads features
    mixed = replace(WITH_FEATURES, verifiers=2, feature_verifiers=1, drafts=2, sessions=8, speculation=speculation)
    fault_free = [run(seed, mixed)[1] for seed in range(2)]
    commits = [commit for outcomes in fault_free for outcome in outcomes for commit in outcome.commits]
    drafters = {commit.drafter for commit in commits if commit.verdict.accepted}
    assert {"checked", "ngram"} <= drafters
    for seed in range(3):  # sessions fail over between verifiers with and without features
        run(seed, replace(mixed, verifier_faults=4, outage_max_s=0.3, fault_window_s=0.4))


@pytest.mark.parametrize(("scenario", "min_share"), [(TREES, 0.25), (FAULTY_TREES, 0.1)], ids=["healthy", "faulty"])
def test_many_rounds_accept_drafts_from_the_trees_of_a_draft_model(scenario: Scenario, min_share: float) -> None:
    totals = Counter[str]()
    for seed in range(3):
        cluster, _ = run(seed, replace(scenario, speculation=(AUTO,)))
        totals.update(cluster.world.occurred, rounds=cluster.rounds.counters.rounds)
    assert totals["accepted_from_model_tree"] > min_share * totals["rounds"]
    assert totals["accepted_from_branch"] > 0.1 * totals["accepted_from_model_tree"]


@pytest.mark.parametrize("worker", [(Side.DRAFT, "d0"), (Side.VERIFIER, "t0")], ids=["draft", "verifier"])
def test_a_frozen_worker_loses_its_abandoned_sessions_soon_after_it_resumes(worker) -> None:
    cluster = Cluster(0, replace(TREES, verifiers=2, arrivals_s=0.01, output=(60, 61), speculation=(AUTO,)))
    link = cluster.links[worker]
    cluster.world.at(0.05, lambda: link.freeze(until=15.0))
    check(cluster, cluster.run())
    cluster.world.run(lambda: cluster.world.now > 14.0, 60)
    assert link.worker.sessions
    cluster.world.run(lambda: cluster.world.now > 19.0, 60)
    assert link.worker.sessions == 0


def test_drafting_ahead_and_trimming_survive_faults_and_leak_no_kv_pages() -> None:
    scenario = Scenario(
        verifiers=2,
        drafts=1,
        sessions=8,
        network=NetworkConditions(delay_max_s=0.001, duplicate=0.1),
        cost=StepCost(0.02, 0.002),
        output=(30, 60),
        speculation=(SpeculationParams(), SpeculationParams(), SpeculationParams(SpeculationMode.FIXED, 3)),
        verifier_faults=2,
        cancel_rate=0.3,
        policy=replace(SERIAL, draft_ahead="always"),  # its steps are so long that ``auto`` would mostly wait
    )
    totals = Counter[str]()
    for seed in range(3):
        cluster, _ = run(seed, scenario)
        cluster.settle()
        totals.update(asdict(cluster.rounds.counters))
        draft = cluster.links[Side.DRAFT, "d0"].worker
        draft.loop.work()  # the drafter learns of releases with its next batch
        draft.engine.check_integrity()
        assert draft.engine.num_used_kv_tokens == 0
    assert totals["ahead_hits"] > totals["ahead_misses"] > 0
    assert totals["drafted_tokens"] > totals["verified_tokens"]
