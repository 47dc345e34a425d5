"""Fleets with and without a draft pool, in virtual time."""

import random
from dataclasses import replace

import pytest
from paceline.evaluation.advisor.recording import Prediction

from bench.round_simulator.services import FREE_SERVICES
from bench.speculation.pools import in_engine
from bench.speculation.pools.comparison import Comparison
from bench.speculation.pools.fleets import H100, L40S, PAIRS, Point
from bench.speculation.pools.pool import Pool
from bench.speculation.replay.recording import NUM_RANKS, Position, position_of
from tools.docs.figures.pools import pool_panels
from tools.docs.figures.reports import Excerpt

PROBABILITIES = (0.75, 0.15, 0.05, 0.02)
TEXT = [Position(rank, PROBABILITIES) for rank in random.Random(0).choices(range(5), (*PROBABILITIES, 0.03), k=300)]
SMALL = PAIRS["8B"]
LARGE = PAIRS["70B"]


def test_a_position_without_a_prediction_is_a_miss():
    assert position_of(Prediction(), 7).rank == NUM_RANKS
    assert position_of(Prediction((5, 7), (0.6, 0.3)), 7).rank == 1


def test_the_cost_is_for_a_million_tokens():
    assert Point(streams=10, speed=100, gpus=1, dollars_per_hour=3.6).dollars_per_million == pytest.approx(1)


def test_in_engine_drafting_pays_for_each_draft_step():
    engine = in_engine.with_draft_model(SMALL, [[Position(rank, PROBABILITIES) for rank in (1, *(0, 0, 1) * 9)]])
    round_s = SMALL.target.step_s(3, 1000) + 2 * replace(SMALL.target, size=SMALL.draft).step_s(1, 1000)
    assert engine.serve(1).speed == pytest.approx(3 / round_s)


def test_a_useless_draft_in_the_engine_costs_only_memory():
    engine = in_engine.with_draft_model(SMALL, [[Position(1, PROBABILITIES)] * 9])
    assert engine.serve(4) == in_engine.plain(SMALL).serve(4)
    assert engine.max_streams < 0.6 * in_engine.plain(SMALL).max_streams


def test_a_draft_gpu_must_hold_the_requests_of_all_its_verifiers():
    large_draft = replace(LARGE, draft=SMALL.target.size)
    assert Pool(large_draft, H100, 4, 64).fits
    assert not Pool(large_draft, L40S, 4, 64).fits


def test_a_pool_pays_its_share_of_the_draft_gpu_and_repeats_exactly():
    pool = Pool(LARGE, L40S, verifiers=2, streams=2)
    point, result = pool.serve([TEXT], 32)
    assert (point.gpus, point.dollars_per_hour, result.num_differing) == (4.5, 12.5, 0)
    assert pool.serve([TEXT], 32)[0] == point


def test_trees_beat_in_engine_drafting_if_the_services_are_free():
    point, _ = Pool(SMALL, H100, 1, 1, FREE_SERVICES).serve([TEXT], 600)
    assert point.speed > 1.1 * in_engine.with_draft_model(SMALL, [TEXT]).serve(1).speed


def test_the_plot_has_every_fleet_of_the_report(capsys):
    Comparison([TEXT[:40]], 8).run(LARGE, [Pool(LARGE, H100, 2, 1)])
    (panel,) = pool_panels(Excerpt("pools", capsys.readouterr().out))
    assert set(panel.curves) == {"plain decoding", "the draft in the engine", "a head", "one H100 for 2"}
    for cost, speed in (point for curve in panel.curves.values() for point in curve):
        assert 0 < panel.cost_position(cost) < 1
        assert 0 < panel.speed_position(speed) <= 1
