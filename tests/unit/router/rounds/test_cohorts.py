"""Batch dispatch times, with one cohort and with two."""

import pytest
from paceline.common.types.moving_average import Ema
from paceline.router.rounds.workers.cohorts import Cohorts
from paceline.speculation.cost import CostCurve
from paceline.speculation.learned_cost import LearnedCostCurve

DEADLINE = 0.1
FLAT = ((1, 0.025), (64, 0.025))
LINEAR = ((1, 0.002), (100, 0.2))


def cohorts(num_cohorts: int = 1, curve: tuple[tuple[int, float], ...] = FLAT) -> Cohorts:
    return Cohorts(draft_deadline_s=DEADLINE, num_cohorts=num_cohorts, curve=CostCurve(curve))


def join(group: Cohorts, names: str, now: float = 0.0, deadline: float | None = None) -> None:
    for name in names:
        group.begin_round(name, now, deadline, is_prefill=False)


def test_a_batch_is_dispatched_when_all_its_members_are_ready() -> None:
    group = cohorts()
    join(group, "ab", 0.0, deadline=DEADLINE)
    group.mark_ready("a", 0.01)
    assert group.pop_due_batches(0.01) == []
    group.mark_ready("b", 0.02)
    assert group.pop_due_batches(0.02) == [["a", "b"]]
    assert group.pop_due_batches(0.03) == []


def test_a_partial_batch_is_dispatched_at_the_deadline_and_the_late_one_joins_the_next() -> None:
    group = cohorts()
    join(group, "ab", 0.0, deadline=DEADLINE)
    join(group, "c", 0.09, deadline=0.19)
    group.mark_ready("a", 0.01)
    group.mark_ready("b", 0.01)
    assert group.next_deadline() == pytest.approx(DEADLINE)
    assert group.pop_due_batches(0.099) == []
    assert group.pop_due_batches(0.1) == [["a", "b"]]
    group.mark_ready("c", 0.11)
    assert group.pop_due_batches(0.2) == [["c"]]


def test_drafts_past_their_deadline_are_named() -> None:
    group = cohorts()
    join(group, "a", 0.0, deadline=0.1)
    join(group, "b", 0.05, deadline=0.15)
    assert group.expired(0.1) == ["a"]


def test_a_session_in_its_first_round_is_dispatched_separately() -> None:
    group = cohorts()
    group.begin_round("new", 0.0, None, is_prefill=True)
    join(group, "a")
    assert group.pop_due_batches(0.0) == [["new"], ["a"]]
    join(group, "a", 0.03)
    assert group.pop_due_batches(0.03) == [["a"]]  # the prefill of "new" is still under way


def test_a_batch_waits_about_two_steps_for_the_rest_of_the_last_one() -> None:
    group = cohorts()
    join(group, "ab")
    assert group.pop_due_batches(0.0) == [["a", "b"]]
    join(group, "a", 0.03)
    assert group.pop_due_batches(0.03) == []
    assert group.next_deadline() == pytest.approx(0.08)
    join(group, "b", 0.04)
    assert group.pop_due_batches(0.04) == [["a", "b"]]


def test_a_removed_session_is_not_waited_for() -> None:
    group = cohorts()
    join(group, "ab", 0.0, deadline=DEADLINE)
    group.mark_ready("a", 0.01)
    group.remove("b")
    assert group.pop_due_batches(0.02) == [["a"]]
    group.remove("a")
    assert len(group) == 0
    assert group.next_deadline() is None


def test_new_sessions_join_the_emptier_of_two_cohorts() -> None:
    group = cohorts(num_cohorts=2)
    join(group, "abcd")
    assert group.sizes == (2, 2)


def test_two_cohorts_are_staggered() -> None:
    group = cohorts(num_cohorts=2)
    join(group, "abcd")
    first = group.pop_due_batches(0.0)
    assert len(first) == 1
    assert group.pop_due_batches(0.005) == []
    later = group.pop_due_batches(0.025 / 2)
    assert sorted(name for batch in first + later for name in batch) == list("abcd")


def test_the_curve_is_scaled_by_observed_step_times() -> None:
    curve = CostCurve(((1, 0.01), (11, 0.02)))
    assert curve.seconds(11) == pytest.approx(0.02)
    assert curve.seconds(14) == pytest.approx(0.023)  # it continues the profile's last segment
    assert curve.seconds(0.5) == pytest.approx(0.01)
    curve.observe(1, 0.02)
    assert curve.seconds(11) == pytest.approx(0.04, rel=0.01)
    curve.observe(0, 1.0)
    assert curve.seconds(11) == pytest.approx(0.04, rel=0.01)


@pytest.mark.parametrize("reports", [True, False])
def test_the_level_follows_any_verifier_and_the_shape_one_that_reports_it(reports: bool) -> None:
    profile = ((1, 0.01), (8, 0.01))
    learned, group = LearnedCostCurve(profile), Cohorts(draft_deadline_s=None, curve=CostCurve(profile))
    for step_id, (rows, seconds) in enumerate([(1, 0.03), (8, 0.045)] * 50 + [(1, 0.03)] * 10, 1):
        learned.observe(rows, seconds)
        group.observe_step(1, rows, seconds, learned_curve=learned.report(step_id) if reports else ())
    assert group.costs.plain_step_s == pytest.approx(0.03, rel=0.02)
    assert group.costs.per_request_s(7) == pytest.approx(0.045 if reports else 0.03, rel=0.02)


def test_without_a_curve_the_first_step_makes_a_flat_one() -> None:
    curve = CostCurve()
    assert curve.seconds(10) == 0
    curve.observe(8, 0.02)
    assert curve.seconds(64) == pytest.approx(0.02)


def test_an_average_starts_with_its_first_value() -> None:
    average = Ema(0.5)
    assert average.get(7.0) == 7.0
    average.add(1.0)
    average.add(2.0)
    assert average.get(0.0) == 1.5


def test_a_draft_prefill_extends_one_batch_and_holds_back_new_prompts():
    cohorts = Cohorts(draft_deadline_s=1, num_cohorts=1)
    for name in "ab":
        cohorts.begin_round(name, 0, 1, is_prefill=False)
    cohorts.wait_for_draft_prefill("b", 4)
    cohorts.begin_round("new", 2, None, is_prefill=True)
    assert (cohorts.expired(3), cohorts.pop_due_batches(3), cohorts.next_deadline()) == ([], [], 5)
    assert cohorts.expired(5) == ["a", "b"]
    for name in "ab":
        cohorts.mark_ready(name, 5)
    assert cohorts.pop_due_batches(5) == [["new"], ["a", "b"]]
    cohorts.begin_round("a", 6, 7, is_prefill=False)
    assert cohorts.expired(7) == ["a"]


def test_prefilling_sessions_count_as_load_unless_the_kv_cache_keeps_them_out():
    cohorts = Cohorts(draft_deadline_s=1)
    for name in "abc":
        cohorts.begin_round(name, 0, None, is_prefill=name != "a")
    cohorts.observe_step(1, 1, 0.1, num_waiting=2)
    assert (cohorts.costs.batch_size, cohorts.has_other_prefills("a")) == (3, True)
    cohorts.observe_step(1, 1, 0.1, num_waiting=2)
    assert (cohorts.costs.batch_size, cohorts.has_other_prefills("a")) == (1, False)
