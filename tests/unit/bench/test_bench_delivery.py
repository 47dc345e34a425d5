"""Separate draft workers against drafting inside the engine, in virtual time."""

import random

import pytest
from paceline.simulation.recording import Prediction

from bench.speculation.delivery.scenario import Scenario
from bench.speculation.replay.recording import NUM_RANKS, Position, position_of

PROBABILITIES = (0.75, 0.15, 0.05, 0.02)
TEXT = [Position(rank, PROBABILITIES) for rank in random.Random(0).choices(range(5), (*PROBABILITIES, 0.03), k=300)]


def test_a_position_without_a_prediction_is_a_miss():
    assert position_of(Prediction(), 7).rank == NUM_RANKS
    assert position_of(Prediction((5, 7), (0.6, 0.3)), 7).rank == 1


def test_in_engine_drafting_pays_for_each_draft_step():
    scenario = Scenario([Position(rank, PROBABILITIES) for rank in (0, 0, 1)], 1, 0.008, 0.0015)
    assert scenario.in_engine_tokens_per_s == pytest.approx(3 / (0.008 + 2 * 0.0015), rel=1e-3)


@pytest.mark.parametrize("num_requests", [1, 4])
def test_trees_beat_in_engine_drafting_at_short_steps(num_requests):
    scenario = Scenario(TEXT, num_requests, 0.008, 0.0015)
    result = scenario.serve(charges_host=False)
    assert result.tokens_per_s > 1.15 * scenario.in_engine_tokens_per_s
    assert (result.counters.draft_wait_us, result.num_differing) == (0, 0)


def test_rounds_wait_for_a_draft_model_that_is_far_faster_than_the_target():
    scenario = Scenario(TEXT, 1, 0.25, 0.003)
    result = scenario.serve(charges_host=False)
    assert result.counters.ahead_hits < 0.1 * result.counters.rounds
    assert result.tokens_per_s > 0.93 * scenario.in_engine_tokens_per_s
