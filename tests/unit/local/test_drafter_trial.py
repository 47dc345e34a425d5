import pytest
from paceline.local.drafter_trial import Verdicts, is_too_slow, read_verdicts
from paceline.telemetry import metrics

POSITIONS, LATE = metrics.DRAFT_POSITIONS.name, metrics.LATE_DRAFT_VERDICTS.name
PAGE = f"""\
# TYPE {POSITIONS} counter
{POSITIONS}{{model="m",drafter="mtp",position="0",verdict="accepted"}} 3.0
{POSITIONS}{{model="m",drafter="mtp",position="1",verdict="rejected"}} 20.0
{POSITIONS}{{model="m",drafter="ngram",position="0",verdict="accepted"}} 500.0
# TYPE {LATE} counter
{LATE}{{model="m",drafter="mtp",verdict="rejected"}} 100.0
# TYPE paceline_draft_tokens_total counter
paceline_draft_tokens_total{{model="m",drafter="mtp",fate="unverified"}} 700.0
"""


def test_verdicts_of_rounds_and_of_late_drafts_count_for_their_own_drafter():
    assert read_verdicts(PAGE, "mtp") == Verdicts(accepted=3, rejected=120)


@pytest.mark.parametrize(("accepted", "is_near_zero"), [(0, True), (7, True), (8, False), (80, False)])
def test_a_weak_drafter_is_not_a_broken_one(accepted, is_near_zero):
    assert Verdicts(accepted, 100 - accepted).is_near_zero is is_near_zero


@pytest.mark.parametrize(
    ("speedup", "rival", "expected"), [(0.95, 1.0, True), (1.05, 1.0, False), (1.7, 2.0, False), (1.6, 2.0, True)]
)
def test_a_drafter_is_too_slow_if_it_loses_or_a_draft_model_clearly_beats_it(speedup, rival, expected):
    assert is_too_slow(speedup, rival) is expected


def test_a_heads_speed_is_judged_by_its_measured_acceptance(machine):
    machine.has_cached("deepseek-ai/dspark_qwen3_8b_block7", num_hidden_layers=5)
    expected = machine.has(80, 80).plan("8B").trial.expectation
    slow = [rate for rate in (0.1, 0.3, 0.5, 0.7) if is_too_slow(expected.speedup_at(rate), expected.rival_speedup)]
    assert slow == [0.1, 0.3]
    assert "accepts 30% of the tokens from the drafter head" in expected.warning("head", 0.3)
