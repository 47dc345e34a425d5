"""Drafts that no round waits for, when their workers or their limits change."""

import pytest
from paceline.speculation.steering import Restriction, Scope, Steering

from tests.scripts.test_rounds import Router
from tests.unit.router.rounds.test_draft_recovery import play

DRAFT = "drafts s 5 6 7 8"


@pytest.fixture
def facts():
    return []


@pytest.fixture
def router(facts):
    """Session ``s`` decodes on credit beside another one, and has asked worker ``a`` for a late draft."""
    router = Router(facts.append)
    play(router, "verifier v credit=128 step=0.008", "drafter a ahead", "drafter b ahead")
    play(router, "submit plain mode=off", "opened plain", "verdict plain 4 on")
    play(router, "submit s mode=auto k=0", "opened s draft", "opened s", "verdict s 4 on")
    assert router.draft_requests["s"][0] == "a"
    return router


def drafts_at_verifier(router):
    return router.tasks["s"][1].proposal.tokens


def limit(router, max_k):
    router.rounds.steer(Steering((Restriction(Scope(), max_k),)), router.now)
    router.drain_actions()


def decode(router, seconds):
    for _ in range(round(seconds / 0.05)):
        play(router, "wait 0.05", "verdict s 9 on")


def test_after_a_failover_a_late_draft_is_recorded_with_the_new_verifier(router, facts):
    play(router, DRAFT, "verifier w credit=128 step=0.008", "lost v", "opened s", "verdict s 5 6 9")
    assert facts[-1].committed.verdict.accepted == 2
    assert facts[-1].pairing.verifier_incarnation == "w#1"
    assert facts[-1].pairing.draft_incarnation == "a#1"


@pytest.mark.parametrize(
    "withdraw",
    [lambda router: play(router, "draining a"), lambda router: play(router, "lost a"), lambda router: limit(router, 0)],
    ids=["drained", "lost", "disabled"],
)
def test_a_withdrawn_draft_is_recalled_and_not_scored(router, facts, withdraw):
    play(router, DRAFT)
    assert drafts_at_verifier(router) == (5, 6, 7, 8)
    withdraw(router)
    assert drafts_at_verifier(router) == (5,)
    play(router, "verdict s 5 6 on", "verdict s 9 on", "verdict s 9 on")
    assert not any(fact.late_scores for fact in facts)
    assert router.rounds.sessions["s"].controller.stats.accepted.get(0.0) == 0


def test_a_verdict_that_crosses_the_recall_is_attributed_to_the_old_drafter(router, facts):
    play(router, DRAFT)
    before_recall = router.tasks["s"]
    play(router, "draining a", "opened s draft")
    router.tasks["s"] = before_recall
    play(router, "verdict s 5 6 7 9 on", "verdict s 9 on")
    assert facts[-2].committed.verdict.accepted == 3
    assert facts[-2].committed.proposer_model_id == "copies"
    assert [fact.pairing.draft_incarnation for fact in facts[-2:]] == ["a#1", "b#1"]


def test_a_withdrawn_draft_does_not_follow_a_failover(router, facts):
    play(router, DRAFT, "draining a", "opened s draft", "verifier w credit=128 step=0.008", "lost v", "opened s")
    assert drafts_at_verifier(router) == ()
    play(router, "verdict s 5")
    assert facts[-1].pairing.verifier_incarnation == "w#1"


def test_a_draft_that_was_requested_before_a_guardrail_obeys_it(router):
    limit(router, 2)
    play(router, DRAFT)
    assert drafts_at_verifier(router) == (5, 6)


def test_a_session_leaves_a_frozen_draft_worker_but_not_a_slow_one(router):
    decode(router, 0.8)
    play(router, "drafts s none")
    decode(router, 0.8)
    assert router.rounds.sessions["s"].draft.worker == "a"
    decode(router, 1.5)
    assert router.rounds.sessions["s"].draft.worker == "b"


def test_a_session_leaves_a_draft_worker_that_cannot_open_another(router):
    play(router, "submit second", "submit third", "refused third gone draft")
    assert router.rounds.sessions["s"].draft.worker == "b"


def test_a_stream_is_no_longer_than_the_operators_k(router):
    router.rounds.sessions["s"].controller.stats.accepted_late.add(10.0)  # as after late drafts that helped
    play(router, "drafts s 1", "verdict s 9 on")
    assert router.draft_requests["s"][1].max_streamed_tokens == router.rounds.policy.default_draft_tokens


def test_a_request_holds_its_batch_only_after_its_prefill():
    router = Router()
    play(router, "verifier v credit=8 step=0.008", "drafter a", "submit s", "opened s draft", "opened s")
    assert not router.rounds.cohorts["v"].in_lockstep
    play(router, "drafts s 4 5 6", "verdict s 4 5 6 7")
    assert router.rounds.cohorts["v"].in_lockstep
