"""How long and wide the passes of drafting ahead are, and what a stand-in engine charges for them."""

import numpy as np
import pytest
from paceline.drafters.ahead.pass_sizer import INITIAL_WIDTH, MAX_PASS_STEPS, PassSizer
from paceline.engine.chains import ChainBatch
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.interface import DraftSequence
from paceline.engine.stand_in_chains import stand_in_stepper
from paceline.types.params import SamplingParams


def paced(step_s=1.0, host_s=0.25, num_branches=64):
    sizer = PassSizer()
    sizer.observe(step_s, host_s)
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
