"""The phases of a request, on a given clock."""

from dataclasses import replace

import pytest
from paceline.common.types.facts import DRAINING, VerifierChange
from paceline.common.types.messages import NO_TRACE, Timing
from paceline.common.types.requests import Waits
from paceline.telemetry import names
from paceline.telemetry.timeline import Timeline

from tests.unit.telemetry.telemetry_kit import fact, lost

MS = 1_000_000
DIED = "the verifier disconnected"
LOST = replace(lost(NO_TRACE, 1), placement=VerifierChange(DIED))


def first_round(lasted_ms, *, failover="", draft_ms=0, queue_ms=0, cache_ms=0):
    placement = VerifierChange(failover, Timing(queue_us=1000 * queue_ms, cache_load_us=1000 * cache_ms))
    waits = Waits(1000 * draft_ms, 1000 * (lasted_ms - draft_ms))
    return replace(fact(NO_TRACE), lasted_s=lasted_ms / 1000, waits=waits, placement=placement)


def phases(rounds_by_ms, end_ms):
    """The request is submitted at 20 ms, and a stretch has three rounds."""
    timeline = Timeline(0, stretch_tokens=9)
    timeline.begin(names.TOKENIZE, 10 * MS)
    timeline.begin(names.PREFILL, 20 * MS)
    for at_ms, round_fact in rounds_by_ms.items():
        timeline.add_round(round_fact, at_ms * MS)
    timeline.end(end_ms * MS)
    assert timeline.totals_ns.total() == end_ms * MS
    found = [
        f"{phase.name.split('.')[1]} {phase.start_ns / MS:.0f}-{phase.end_ns / MS:.0f} {phase.error}".strip()
        for phase in timeline.take_ended()
    ]
    assert found[0] == "tokenize 10-20"
    return found[1:]


@pytest.mark.parametrize(
    ("waits", "expected"),
    [
        ({}, ["prefill 25-125"]),
        ({"queue_ms": 60}, ["verifier_queue 25-85", "prefill 85-125"]),
        ({"queue_ms": 60, "cache_ms": 62}, ["cache_load 25-85", "prefill 85-125"]),
        ({"draft_ms": 30, "cache_ms": 20}, ["draft_wait 25-55", "prefill 55-125"]),
    ],
)
def test_the_first_round_is_divided_by_the_verifiers_times(waits, expected):
    assert phases({125: first_round(100, **waits)}, 130) == [*expected, "decode 125-130"]


def test_stretches_follow_each_other_and_none_is_empty():
    rounds = {30: first_round(10)} | {at_ms: fact(NO_TRACE) for at_ms in range(40, 90, 10)}
    assert phases(rounds, 85) == ["prefill 20-30", "decode 30-50", "decode 50-80"]


def test_a_failover_includes_the_silence_before_it_was_noticed():
    rounds = {30: first_round(10), 40: fact(NO_TRACE), 500: LOST, 600: first_round(50, failover=DIED)}
    assert phases(rounds, 610)[1:] == ["decode 30-40", f"failover 40-550 {DIED}", "prefill 550-600", "decode 600-610"]


def test_a_drain_is_no_error():
    assert "failover 30-50" in phases({30: first_round(10), 60: first_round(10, failover=DRAINING)}, 60)


@pytest.mark.parametrize(("rounds", "last"), [({}, "prefill 20-900"), ({50: LOST}, f"failover 20-900 {DIED}")])
def test_a_request_without_a_token_shows_where_it_ended(rounds, last):
    assert phases(rounds, 900) == [last]
