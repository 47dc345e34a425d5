"""Trees are timed to arrive just before a verifier's step, whatever the two clocks read."""

import pytest
from paceline.common.types.draft_tree import Commits
from paceline.speculation.tree_timing import MARGIN_S, DraftRoundTrip, TreeSchedule

STEP_S = 0.008
STEP_US = 8000


def allowance_s(samples_s):
    round_trip = DraftRoundTrip()
    for sample_s in samples_s:
        round_trip.observe(10**6, 1 + sample_s)
    return round_trip.allowance_us / 1e6


@pytest.mark.parametrize("clock_offset_s", [-500.0, 10**6])
@pytest.mark.parametrize("one_way_s", [0.0002, 0.002, 0.011])
def test_trees_come_to_arrive_just_before_a_step_ends(one_way_s, clock_offset_s):
    round_trip = DraftRoundTrip()
    for step in range(200):
        ended_s = 1000 + step * STEP_S
        commits = Commits.of((), round(1e6 * ended_s), STEP_US, round_trip.allowance_us)
        received_s = ended_s + one_way_s + clock_offset_s
        schedule = TreeSchedule.after(commits, received_s)
        assert 0 <= schedule.due_s - received_s <= STEP_S
        arrived_s = schedule.due_s - clock_offset_s + one_way_s
        round_trip.observe(schedule.echo_us(schedule.due_s), arrived_s)
    assert (ended_s - arrived_s) % STEP_S == pytest.approx(MARGIN_S, abs=1e-5)


def test_jitter_raises_the_allowance_but_a_stall_hardly_does():
    steady = [0.002] * 100
    assert allowance_s([0.001, 0.003] * 50) > allowance_s(steady) + 0.0003
    assert allowance_s([*steady, 5.0]) < allowance_s(steady) + 0.002


def test_an_echo_from_the_future_counts_as_no_delay():
    assert allowance_s([-0.5]) == allowance_s([0.0])


@pytest.mark.parametrize(("last_due_s", "due_s"), [(-float("inf"), 100), (92, 100), (99, 108), (100, 108), (108, 116)])
def test_each_step_gets_one_tree_even_if_its_commits_are_late(last_due_s, due_s):
    assert TreeSchedule(100.0, 8.0).next_due_s(last_due_s) == due_s


def test_a_schedule_needs_no_times_from_the_verifier():
    assert TreeSchedule(5.0, 1.0).echo_us(6.0) == 0
    assert TreeSchedule.after(Commits.of(()), 5.0).due_s == pytest.approx(5.0)
