import pytest
from paceline.local.drafter_trial import Verdicts, read_verdicts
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
