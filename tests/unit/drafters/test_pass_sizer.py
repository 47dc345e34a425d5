"""How long and wide the passes of drafting ahead are, and what a stand-in engine charges for them."""

import random
import statistics

import numpy as np
import pytest
from paceline.common.types.params import SamplingParams
from paceline.drafters.ahead.pass_sizer import INITIAL_WIDTH, MAX_PASS_STEPS, STEP_SLACK, PassSizer
from paceline.engine.chains import ChainBatch
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.interface import DraftSequence
from paceline.engine.stand_in_chains import stand_in_stepper


def paced(step_s=1.0, host_s=0.25, num_branches=64):
    sizer = PassSizer()
    sizer.observe(step_s, host_s, num_branches)
    sizer.adapt_width(num_branches, host_s, best_step_s=1.0, interval_s=6.0, was_full=True)
    return sizer


@pytest.mark.parametrize(
    ("until_due_s", "until_commits_s", "num_steps"),
    [
        pytest.param(3.5, 9.0, 3, id="until the trees are due"),
        pytest.param(4.6, 2.0, 2, id="until the commits"),
        pytest.param(4.3, 3.0, 4, id="no step would fit after the commits"),
        pytest.param(4.5, -3.0, 4, id="the commits are long overdue"),
        pytest.param(-1.0, 2.0, 1, id="the trees are overdue"),
        pytest.param(50.0, 40.0, MAX_PASS_STEPS, id="a slow verifier"),
    ],
)
def test_a_pass_ends_in_time(until_due_s, until_commits_s, num_steps):
    assert paced().num_steps(until_due_s, until_commits_s) == num_steps


def test_a_slow_host_does_not_shrink_passes_to_single_steps():
    assert paced(host_s=2.0).num_steps(0.0, 9.0) == 4


def test_either_a_slow_model_or_a_slow_host_narrows_the_trees():
    assert paced().width > INITIAL_WIDTH
    assert paced(step_s=2.0).width < INITIAL_WIDTH
    assert paced(host_s=3.0).width < INITIAL_WIDTH
    assert paced(host_s=3.0, num_branches=4).width > INITIAL_WIDTH, "fewer would not relieve the host"


def mean_branches(branch_s, *, interval_s=4.0, num_sessions=16, max_width=8):
    """Return the branches per step that the sizer settles on, if a step with one takes 1 s."""
    rng = random.Random(0)
    sizer = PassSizer()
    history = []
    for index in range(2000):
        limit = round(num_sessions * min(sizer.width, max_width))
        num_branches = limit * rng.uniform(0.6, 1)  # branches end within a pass
        stall = 50 if index % 200 == 199 else 1
        step_s = 1 + branch_s * (num_branches - 1)
        sizer.observe(step_s * rng.uniform(0.9, 1.1) * stall, 0.0, num_branches)
        # A cost curve that is flat in the rows is scaled up to the whole step.
        sizer.adapt_width(limit, 0.0, best_step_s=step_s, interval_s=interval_s, was_full=sizer.width < max_width)
        history.append(num_branches)
    return statistics.median(history[200:])


def test_branches_that_read_long_contexts_lengthen_a_step_only_within_the_slack():
    assert 1.25 < 1 + 0.01 * mean_branches(0.01) < STEP_SLACK + 0.2
    assert mean_branches(0.1) <= 16, "one chain for each session is already too slow"


def test_trees_stay_wide_if_branches_are_free_or_the_verifier_is_slow():
    assert mean_branches(0.0) > 90
    assert mean_branches(0.01, interval_s=40.0) > 90


@pytest.mark.parametrize(("num_starts", "host_s", "wait_s"), [(1, 0, 3.4), (1, 0.5, 2.9), (1, 9, 2.2), (2, 0, 4.6)])
def test_a_stand_in_charges_every_step_and_overlaps_only_the_first_with_the_host(num_starts, host_s, wait_s):
    waits = []
    engine = FakeEngine(FakeOptions(step_ms=1000, row_ms=100), sleep=waits.append, clock=lambda: 0.0)
    assert engine.reserve("s", 16)
    sequence = DraftSequence("s", SamplingParams(temperature=0), 2, 0, 0, [])
    batch = ChainBatch([sequence], *map(np.array, ([0], [2], [5, 6], [3])), num_steps=3, num_runners_up=0)
    stepper = stand_in_stepper(engine)
    times = iter([0.0] * num_starts + [host_s])
    for _ in range(num_starts):
        finish = stepper.start(batch, times.__next__)
    assert finish().duration_s == pytest.approx(3.4)
    assert waits == [pytest.approx(wait_s)]
