"""The bars of the load benchmark's whole requests."""

from argparse import Namespace

import pytest

from bench.speculation.load.drift import BurstTimes, Step, corrected_s
from bench.speculation.load.whole_requests import judge_speed, judge_tokens, report_name, samples_by_load
from bench.speculation.pair.client import Response


def against_plain(arrivals=(1, 2), tokens=(5, 6), **fields):
    return [{"plain": [Response(0, [1, 2], [5, 6])], "default": [Response(0, list(arrivals), list(tokens), **fields)]}]


def burst(rows=(100, 50, 4, 4, 4), slowdown=1.0, idle=0.0, preempted=0.0):
    """A step takes 10 ms and 1 ms per row. ``idle`` and ``preempted`` are shares of that time."""
    steps = [Step(count, 4, 4, slowdown * (1 + preempted) * (10 + count) / 1e3) for count in rows]
    kernel_s = sum(step.duration_s for step in steps) / (1 + preempted)
    return BurstTimes(kernel_s * (1 + preempted + idle), steps, kernel_s * preempted)


@pytest.mark.usefixtures("required_goals")
def test_fast_decoding_does_not_excuse_a_slow_prefill():
    assert judge_speed(against_plain(), {"plain": [burst()], "default": [burst((100, 50, 4))]})
    assert not judge_speed(against_plain(), {"plain": [burst()], "default": [burst((100, 50, 4), idle=0.5)]})


@pytest.mark.parametrize(
    ("change", "expected"),
    [({}, 1), ({"idle": 0.02}, 1.02), ({"preempted": 0.02}, 1.02), ({"rows": (100, 50, 4, 4, 4, 8)}, 230 / 212)],
)
def test_drift_cancels_and_real_costs_remain(change, expected):
    plain_s, other_s = corrected_s([burst(), burst(slowdown=1.5, **change)])
    assert other_s / plain_s == pytest.approx(expected, rel=1e-3)


@pytest.mark.parametrize("fault", [{"tokens": (5, 7)}, {"tokens": (5,)}, {"cached_tokens": 16}])
def test_other_tokens_and_cached_prompts_fail(fault):
    assert judge_tokens(against_plain())
    assert not judge_tokens(against_plain(**fault))


def test_the_last_sample_count_repeats():
    assert list(samples_by_load(Namespace(streams=[1, 4, 16], samples=[5, 2]))) == [(1, 5), (4, 2), (16, 2)]


def test_each_model_has_its_own_report():
    assert report_name(Namespace(model="HuggingFaceTB/SmolLM3-3B", weights="w8a8")) == "load_smollm3_3b_w8a8"
