"""The replay engines and the virtual cluster that the simulated benchmarks build on."""

import random

import pytest
from paceline.common.types.params import SpeculationMode, SpeculationParams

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
