"""The replay engines, the virtual cluster and the estimates that the ahead and load benchmarks build on."""

import random

import pytest
from paceline.types.params import SpeculationMode, SpeculationParams

from bench.speculation.ahead import trees
from bench.speculation.load.curves import DEFAULT, PLAIN, LoadCurves
from bench.speculation.replay.engine import NETWORK_S, TARGET_CURVE
from bench.speculation.replay.recording import Position
from bench.speculation.replay.virtual import VirtualLoad

PROBABILITIES = (0.7, 0.2, 0.1)


def recording(weights=PROBABILITIES):
    rng = random.Random(1)
    return [[Position(rng.choices(range(3), weights)[0], PROBABILITIES) for _ in range(100)] for _ in range(2)]


def test_plain_decoding_takes_one_step_and_no_round_trip_per_token():
    result = VirtualLoad(recording(), SpeculationParams(SpeculationMode.OFF)).run(1, 10, 50)
    assert result.tokens_per_s == pytest.approx(1 / TARGET_CURVE[0][1])
    assert result.num_differing == 0


def test_serial_rounds_take_the_draft_steps_and_two_round_trips():
    speculation = SpeculationParams(SpeculationMode.FIXED, 3)
    result = VirtualLoad(recording((1, 0, 0)), speculation, "never").run(1, 10, 60)
    assert result.tokens_per_s == pytest.approx(4 / (0.025 + 3 * 0.003 + 2 * NETWORK_S), rel=0.01)


def test_concurrent_requests_commit_the_recorded_tokens():
    result = VirtualLoad(recording(), SpeculationParams()).run(4, 100, 600)
    assert result.num_differing == 0
    assert result.counters.answers_completed >= 4
    assert result.counters.accepted_tokens > 0


@pytest.mark.parametrize(
    ("weights", "row_s", "gains"), [((1, 0, 0), 0.0, False), (PROBABILITIES, 0.0, True), (PROBABILITIES, 1.0, False)]
)
def test_trees_gain_only_if_rows_are_cheap_and_the_first_choice_is_sometimes_wrong(weights, row_s, gains):
    short = [recording(weights)[0][:40]]
    chain, tree = (
        max(
            trees.rate(rounds, lambda rows: 1 + row_s * rows, lambda _: 0.05) for rounds in trees.all_policies(short, n)
        )
        for n in (1, 3)
    )
    assert (tree > 1.05 * chain) == gains


def test_default_settings_are_judged_against_the_best_fixed_k_at_every_load(capsys, tmp_path):
    curves = LoadCurves("title")
    for streams, rates in {1: (10, 20, 24), 8: (80, 70, 78)}.items():
        for name, rate in zip((PLAIN, "K = 3", DEFAULT), rates, strict=True):
            curves.add(streams, name, rate)
    assert not curves.judge()
    assert [line for line in capsys.readouterr().out.splitlines() if "MISSED" in line] == [
        "bar: 8 streams, speed relative to plain at least 0.98: 0.975 MISSED"
    ]
    assert curves.highest_gain == pytest.approx(1.2)
    curves.plot(tmp_path / "plots" / "load.png")
    assert (tmp_path / "plots" / "load.png").stat().st_size
