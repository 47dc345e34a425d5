"""The start-up cost curve is measured quickly and is robust to other load."""

import random
from collections.abc import Callable, Sequence
from itertools import pairwise

import pytest
from paceline.engine.timing import BUDGET_S, CHECK_BUDGET_S, CONFIRMATIONS_IF_IMPLAUSIBLE, Curve, Step, measure

COUNTS = (1, 8, 16, 32, 64, 128)
WARM_UP = 1.5  # slowdown of the first step of each row count


def usual(rows: int) -> float:
    return 0.006 + 0.0006 * rows


class Machine:
    """Runs steps in virtual time. During a burst of other load, steps are ``factor`` times slower."""

    def __init__(
        self,
        takes: Callable[[int], float] = usual,
        bursts: Sequence[tuple[float, float]] = (),
        factor: float = 4.0,
    ) -> None:
        self.now, self.ran = 0.0, list[int]()
        self.cpu_s = 0.0
        self._takes, self._bursts, self._factor = takes, bursts, factor

    def clock(self) -> float:
        return self.now

    def step_of(self, rows: int) -> Step:
        return lambda: self._run(rows)

    def _run(self, rows: int) -> None:
        work = self._takes(rows) * (1 if rows in self.ran else WARM_UP)
        self.ran.append(rows)
        self.cpu_s += work
        while work > 1e-12:
            busy = any(begin <= self.now < end for begin, end in self._bursts)
            edges = [edge for burst in self._bursts for edge in burst if edge > self.now]
            slow = self._factor if busy else 1.0
            took = min(work * slow, min(edges, default=float("inf")) - self.now)
            self.now += took
            work -= took / slow

    def error(self, curve: Curve) -> float:
        """Return the largest ratio of measured to true time."""
        return max(seconds / self._takes(rows) for rows, seconds in curve)


def measure_sequentially(machine: Machine) -> Curve:
    """The naive baseline: measure one row count after the other."""
    curve = []
    for rows in COUNTS:
        times = []
        for _ in range(5 if rows <= 16 else 2):
            begun = machine.now
            machine.step_of(rows)()
            times.append(machine.now - begun)
        curve.append((rows, min(times)))
    return tuple(curve)


def test_a_quiet_machine_needs_three_passes() -> None:
    quiet, other = Machine(), Machine()
    curve = measure(quiet.step_of, COUNTS, quiet.clock)
    assert quiet.error(curve) == pytest.approx(1)
    assert [rows for rows, _ in curve] == list(COUNTS)
    assert quiet.ran == [*COUNTS] * 3
    measure_sequentially(other)
    assert quiet.now < 1.25 * other.now


def test_a_burst_never_distorts_the_curve() -> None:
    worst = 1.0
    for length in (0.03, 0.1, 0.3, 0.6):
        for start in range(60):
            bursts = [(0.01 * start, 0.01 * start + length)]
            machine = Machine(bursts=bursts)
            assert machine.error(measure(machine.step_of, COUNTS, machine.clock)) < 1.15, bursts
            assert machine.now < BUDGET_S
            other = Machine(bursts=bursts)
            worst = max(worst, other.error(measure_sequentially(other)))
    assert worst > 3  # bursts do distort the baseline


def test_constant_load_keeps_the_budget_and_beats_the_baseline() -> None:
    errors, others = list[float](), list[float]()
    for seed in range(30):
        rng, at, bursts = random.Random(seed), 0.0, list[tuple[float, float]]()
        while at < 10:
            at += rng.uniform(0.02, 0.1)
            bursts.append((at, at := at + rng.uniform(0.02, 0.1)))
        machine, other = Machine(bursts=bursts), Machine(bursts=bursts)
        curve = measure(machine.step_of, COUNTS, machine.clock)
        errors.append(machine.error(curve))
        others.append(other.error(measure_sequentially(other)))
        assert [rows for rows, _ in curve] == list(COUNTS)
        assert machine.now < BUDGET_S + 4 * usual(128)
        assert all(before <= 1.06 * after for (_, before), (_, after) in pairwise(curve)), curve
    assert sum(errors) < 0.75 * sum(others)


def test_load_throughout_the_start_does_not_distort_cpu_times() -> None:
    machine = Machine(bursts=[(0, 1e6)])
    curve = measure(machine.step_of, COUNTS, machine.clock, cpu_clock=lambda: machine.cpu_s)
    assert dict(curve) == pytest.approx({rows: usual(rows) for rows in COUNTS}, rel=0.1)
    assert machine.now < BUDGET_S + 4 * usual(128)


def test_a_cpu_clock_with_ticks_longer_than_a_step_is_ignored() -> None:
    machine = Machine()
    curve = measure(machine.step_of, COUNTS, machine.clock, cpu_clock=lambda: machine.cpu_s // 0.2 * 0.2)
    assert dict(curve) == pytest.approx({rows: usual(rows) for rows in COUNTS})


def test_unsettled_times_are_capped_by_the_others() -> None:
    machine = Machine(bursts=[(0.1, 100.0)], factor=30)  # after the first steps of 1, 8, 16 and 32 rows
    curve = measure(machine.step_of, COUNTS, machine.clock)
    assert [rows for rows, _ in curve] == [1, 8, 16, 32, 64]
    assert machine.ran.count(64) == 1
    assert machine.error(curve) < 2
    assert machine.now < BUDGET_S + 30 * WARM_UP * usual(64)


def test_a_model_too_large_for_the_budget_has_two_points() -> None:
    machine = Machine(lambda rows: 1 + 0.01 * rows)
    curve = measure(machine.step_of, COUNTS, machine.clock)
    assert [rows for rows, _ in curve] == [1, 8]
    assert machine.error(curve) == pytest.approx(1)
    assert machine.ran == [1, 8, 1, 8]


@pytest.mark.parametrize("takes", [usual, lambda rows: 0.75 + 0.01 * rows], ids=["small", "large"])
@pytest.mark.parametrize("factor", [1.2, 1.7, 30])
def test_times_stored_on_a_busy_machine_are_replaced(takes: Callable[[int], float], factor: float) -> None:
    busy, quiet, fresh = Machine(takes, [(0, 1e6)], factor), Machine(takes), Machine(takes)
    stored = measure(busy.step_of, COUNTS, busy.clock)
    curve = measure(quiet.step_of, COUNTS, quiet.clock, stored=stored)
    assert dict(curve) == pytest.approx(dict(measure(fresh.step_of, COUNTS, fresh.clock)))


@pytest.mark.parametrize("wrong", COUNTS)
def test_one_wrong_stored_time_is_replaced(wrong: int) -> None:
    machine = Machine()
    stored = tuple((rows, usual(rows) * (2 if rows == wrong else 1)) for rows in COUNTS)
    assert machine.error(measure(machine.step_of, COUNTS, machine.clock, stored=stored)) == pytest.approx(1)


@pytest.mark.parametrize("factor", [1, 4], ids=["quiet", "busy"])
def test_correct_stored_times_are_kept_after_a_brief_check(factor: float) -> None:
    machine = Machine(bursts=[(0, 1e6)], factor=factor)
    stored = tuple((rows, usual(rows)) for rows in COUNTS)
    assert measure(machine.step_of, COUNTS, machine.clock, stored=stored) == stored
    assert machine.now < CHECK_BUDGET_S + factor * WARM_UP * usual(128)


def test_row_counts_are_left_out_as_time_runs_out() -> None:
    machine = Machine(lambda rows: 0.03 * rows)
    curve = measure(machine.step_of, COUNTS, machine.clock)
    assert [rows for rows, _ in curve] == [1, 8, 16, 32]
    assert machine.ran == [1, 8, 16, 32, 1, 8]


def test_a_repeatable_implausible_time_is_accepted() -> None:
    """Eight rows take longer than sixteen. That is measured again, but only a bounded number of times."""
    machine = Machine(lambda rows: 0.08 if rows == 8 else usual(rows))
    curve = measure(machine.step_of, COUNTS, machine.clock)
    assert machine.error(curve) == pytest.approx(1)
    assert machine.ran.count(8) == CONFIRMATIONS_IF_IMPLAUSIBLE + 1  # the first was slower
    assert machine.ran.count(128) == 3


def test_a_slow_models_curve_reaches_the_required_rows_and_is_then_only_checked() -> None:
    first, second = (Machine(lambda rows: max(0.4, 0.04 * rows)) for _ in range(2))
    curve = measure(first.step_of, COUNTS, first.clock, required_rows=32)
    assert dict(curve) == pytest.approx({1: 0.4, 8: 0.4, 16: 0.64, 32: 1.28})
    assert measure(second.step_of, COUNTS, second.clock, stored=curve, required_rows=32) == curve
    assert max(second.ran) == 8


def test_correcting_a_slow_models_stored_times_does_not_repeat_its_large_steps() -> None:
    def takes(rows: int) -> float:
        return max(0.8, 0.1 * rows)

    machine = Machine(takes)
    stored = tuple((rows, 1.3 * takes(rows)) for rows in (1, 8, 16, 32))
    curve = measure(machine.step_of, COUNTS, machine.clock, stored=stored, required_rows=32)
    assert dict(curve) == pytest.approx({1: 0.8, 8: 0.8, 16: 1.6, 32: 3.2})
    assert max(machine.ran) == 8
