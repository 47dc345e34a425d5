"""The estimate of a step's time by its rows."""

import math
import random

import pytest
from paceline.speculation.learned_cost import LearnedCostCurve


def test_a_curve_measured_while_the_machine_was_busy_never_falls() -> None:
    curve = LearnedCostCurve(((1, 0.024), (16, 0.021), (32, 0.05)))
    times = [curve.seconds(rows) for rows in range(1, 40)]
    assert times == sorted(times)
    assert curve.seconds(1) == pytest.approx(math.sqrt(0.024 * 0.021))


def test_steps_correct_the_shape_of_a_curve_though_the_machine_drifts() -> None:
    rng = random.Random(3)
    curve = LearnedCostCurve(((1, 0.02), (16, 0.02), (64, 0.06)))
    level = 0.01
    for step in range(600):
        level *= math.exp(rng.gauss(0, 0.02))
        rows = 1 if step % 3 else rng.choice((5, 7, 9))
        curve.observe(rows, level * (1 + 0.04 * (rows - 1)) * math.exp(rng.gauss(0, 0.05)))
    assert curve.seconds(8) / curve.seconds(1) == pytest.approx(1.28, abs=0.08)
    times = [curve.seconds(rows) for rows in range(1, 80)]
    assert times == sorted(times)


def test_the_first_rows_of_a_memory_bound_step_are_the_cheapest() -> None:
    curve = LearnedCostCurve([(rows, math.hypot(0.1, 0.02 * rows)) for rows in (1, 8, 16)])
    assert curve.seconds(3) == pytest.approx(math.hypot(0.1, 0.06))


def test_one_stalled_step_moves_the_estimate_little() -> None:
    curve = LearnedCostCurve([(1, 0.1)])
    curve.observe(1, 0.1)
    curve.observe(1, 30.0)
    assert curve.seconds(1) < 0.13


def test_a_few_changes_of_load_reveal_that_rows_beyond_the_profile_are_dearer() -> None:
    curve = LearnedCostCurve([(1, 0.08), (8, 0.086), (16, 0.1)])
    for rows in (32, 56, 32, 56):
        for _ in range(10):
            curve.observe(rows, 0.005 * rows)
    assert curve.seconds(56) / curve.seconds(32) == pytest.approx(56 / 32, rel=0.1)


def test_a_sudden_slowdown_is_followed_without_changing_the_shape() -> None:
    curve = LearnedCostCurve([(1, 0.1), (16, 0.2)])
    for slowdown in (1, 3):
        for rows in (16, 1) * 20:
            curve.observe(rows, slowdown * (0.1 if rows == 1 else 0.2))
    assert (curve.seconds(1), curve.seconds(16)) == pytest.approx((0.3, 0.6), rel=0.03)


def test_a_long_run_of_equal_steps_moves_the_level_and_leaves_the_shape_open() -> None:
    curve = LearnedCostCurve([(1, 0.1), (16, 0.2)])
    for rows, seconds in [(16, 0.2), (1, 0.1)] * 100 + [(1, 0.1)] * 5000 + [(1, 0.3)] * 40:
        curve.observe(rows, seconds)
    assert dict(zip(*curve.points(16), strict=True))[16] == curve.seconds(16) == pytest.approx(0.6, rel=0.01)
    for rows, seconds in [(16, 0.9), (1, 0.3)] * 3:
        curve.observe(rows, seconds)
    assert (curve.seconds(1), curve.seconds(16)) == pytest.approx((0.3, 0.9), rel=0.03)
