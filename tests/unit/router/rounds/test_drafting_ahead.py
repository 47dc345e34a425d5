"""Drafts that no round waits for: who gets them, and what happens when their workers or their limits change."""

from dataclasses import replace

import pytest
from paceline.common.types.facts import LateDraftScore
from paceline.common.types.messages import StepReport
from paceline.common.types.workers import DrafterInfo, DraftInfo

from tests.support.tree_updates import trees_of
from tests.unit.router.rounds.test_draft_recovery import play
from tests.unit.router.rounds.test_transcripts import Router

VERIFIER = "credit=128 step=0.008"
TREE = "tree s 5,6,7,8"
FAILOVER = (f"verifier w {VERIFIER}", "lost v", "opened s")


@pytest.fixture
def facts():
    return []


@pytest.fixture
def router(facts):
    """Session ``s`` decodes on credit beside another one, and has asked worker ``a`` for drafts."""
    router = Router(facts.extend)
    play(router, f"verifier v {VERIFIER}", "drafter a ahead", "drafter b ahead")
    play(router, "submit plain mode=off", "opened plain", "verdict plain 4 on")
    play(router, "submit s mode=auto k=0 max_tokens=190", "opened s draft", "opened s", "verdict s 4 on")
    address, request = router.draft_requests["s"]
    assert address == "a"
    assert request.tree_interval_us
    return router


def decode(router, seconds):
    for _ in range(round(seconds / 0.05)):
        play(router, "wait 0.05", "verdict s 9 on")


def mean_accepted(router):
    pricing = router.rounds.sessions["s"].pricing
    pricing.average_ahead_rounds()
    return pricing.stats.accepted.get(0.0)


def is_drafted_ahead(router):
    return any(line.startswith("tell") for line in router.play("verdict s 9 on"))


@pytest.mark.parametrize(
    ("verifier", "drafter", "options", "expected"),
    [
        ("", "ahead", "mode=auto", True),
        ("", "ahead", "mode=auto relaxed=0.5", True),
        ("", "ahead", "mode=fixed", False),
        ("", "ahead", "mode=auto verification=rejection", False),
        ("", "", "mode=auto", False),
        ("", "ahead host=v", "mode=auto", False),
        ("credit=1", "ahead", "mode=auto", False),
    ],
)
def test_a_round_waits_for_a_reply_unless_it_can_be_drafted_ahead(verifier, drafter, options, expected):
    router = Router()
    play(router, f"verifier v {VERIFIER} {verifier}", f"drafter a {drafter}", f"submit s {options}")
    play(router, "opened s", "opened s draft", "verdict s 4")
    assert bool(router.draft_requests["s"][1].tree_interval_us) == expected
    assert router.play("phases") == ["s is verifying" if expected else "s is drafting"]


def test_rounds_after_a_failover_are_recorded_with_the_new_verifier(router, facts):
    play(router, TREE, *FAILOVER, "verdict s 5 on")
    assert facts[-1].pairing.verifier_incarnation == "w#1"
    assert facts[-1].pairing.draft_incarnation == "a#1"


@pytest.mark.parametrize("withdrawal", ["draining a", "lost a", "guardrail 0"])
def test_a_withdrawn_draft_is_recalled_and_not_scored(router, facts, withdrawal):
    assert router.play(TREE) == ["buffer on v: s tree 1 at 4 with 5,6,7,8"]
    assert "buffer on v: s tree 2 at 4 with no drafts" in router.play(withdrawal)
    assert router.play(TREE) == []
    play(router, "verdict s 5 on", "verdict s 6 on", "verdict s 9 on")
    assert not any(fact.late_score or fact.committed.drafted for fact in facts)
    assert mean_accepted(router) == 0


def test_a_verdict_that_crosses_the_recall_counts_for_the_old_drafter_alone(router, facts):
    play(router, TREE)
    before_recall = dict(router.trees)
    play(router, "draining a", "opened s draft", "verdict s 5 on")
    router.trees.update(before_recall)
    play(router, "verdict s 6 7 9 on", "verdict s 9 on")
    assert facts[-2].committed.verdict.accepted == 2
    assert facts[-2].committed.proposer_model_id == "small"
    assert [fact.pairing.draft_incarnation for fact in facts[-2:]] == ["a#1", "b#1"]
    assert [fact.draft_worker for fact in facts[-2:]] == ["a", "b"]
    assert mean_accepted(router) == 0


def test_a_recall_during_a_failed_migration_reaches_the_verifier_that_keeps_the_session(router, facts):
    play(router, "cancel plain")
    play(router, "tree s 5,6,7,8,9,1,2", f"verifier w {VERIFIER}", "draining v", "verdict s 5 6 7 8 9")
    play(router, "guardrail 0", "refused s full", "verdict s 1")
    assert facts[-1].verifier == "v"
    assert facts[-1].committed.drafted == 0


def test_a_tree_from_before_a_guardrail_is_dropped_even_after_the_next_request(router):
    old_request = dict(router.draft_requests)
    play(router, "guardrail 2", "verdict s 9 on")
    assert router.draft_requests["s"][1].max_draft_tokens == 2
    assert router.play(TREE)
    router.draft_requests.update(old_request)
    assert router.play(TREE) == []


def test_a_request_has_the_operators_k(router):
    assert router.draft_requests["s"][1].max_draft_tokens == router.rounds.policy.default_draft_tokens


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


def test_a_slow_reply_to_a_renewal_does_not_end_drafting_ahead(router):
    play(router, "wait 0.2", "drafts s none", TREE, "wait 0.4", "verdict s 5 6 9 on")
    assert is_drafted_ahead(router)


@pytest.mark.parametrize(("round_s", "goes_on"), [(0.008, True), (0.016, False)])
def test_drafting_ahead_ends_if_it_slows_the_rounds(router, round_s, goes_on):
    for _ in range(40):
        play(router, "drafts s none", f"wait {round_s}", "verdict s 9 on timed")
        if not router.draft_requests["s"][1].tree_interval_us:
            break
    assert is_drafted_ahead(router) == goes_on
    assert [state.mode for state in router.rounds.modes()] == ["ahead" if goes_on else "plain"]


@pytest.mark.parametrize(("verdicts", "expected"), [(["9"], (0, True)), (["5", "6 7 8 9"], (4, False))])
def test_a_trees_first_path_is_compared_with_the_output(router, facts, verdicts, expected):
    play(router, "tree s 5,6,7,8 9,1", *(f"verdict s {tokens} on" for tokens in verdicts), "verdict s 1 on")
    assert [fact.late_score for fact in facts if fact.late_score] == [LateDraftScore("model", *expected)]


def test_a_disabled_draft_model_is_told_to_stop_drafting_ahead(router):
    play(router, "drafts s none", "guardrail 0", "verdict s 9 on")
    request = router.draft_requests["s"][1]
    assert (request.tree_interval_us, request.max_draft_tokens) == (0, 0)
    assert router.play("verdict s 9 on") == ["s: 9 at 2, target_only"]


@pytest.mark.parametrize(
    "claim", [{"tree_id": 7}, {"tree_id": 0}, {"proposer": ("model", "other")}, {"verify_len": 5}], ids=str
)
def test_a_verdict_on_drafts_that_were_never_sent_commits_nothing(router, claim):
    play(router, TREE, "verdict s 5 6 9 lost")
    address, result = router.last
    result = replace(result, outcome=replace(result.outcome, **claim))
    router.rounds.on_verdicts(address, [result], StepReport(), router.now)
    assert router.drain_actions() == ["open s on v, epoch 3, 4 tokens", "release s on v, epoch 1"]


def test_the_tokens_of_a_replaced_verifier_do_not_reach_the_draft_worker(router):
    play(router, "verdict s 5 lost", *FAILOVER)
    assert router.play("verdict s again") == []


def test_the_verdict_of_a_replaced_verifier_is_not_measured(router):
    router.play("verdict s 5 lost")
    _, stale = router.last
    play(router, *FAILOVER, "verdict s 5 on", "wait 0.5")
    router.rounds.on_verdicts("v", [stale], StepReport(1, 1, 1, 8000), router.now)
    assert not router.rounds.sessions["s"].slot.choice.controller.measured


def test_the_tree_of_an_ended_session_is_dropped(router):
    play(router, TREE, "cancel s")
    router.rounds.relay_trees(trees_of(list(router.trees.values())))
    assert router.drain_actions() == []


@pytest.mark.parametrize(
    "claim",
    [
        {"lease_epoch": 2},
        {"incarnation": "w#1"},
        {"round_id": 1},
        {"round_id": 3},
        {"base_len": 5},
        {"prefix_digest": bytes(8)},
    ],
    ids=str,
)
def test_a_row_under_a_wrong_lease_or_position_delivers_nothing(router, claim):
    play(router, "verdict s 5 on lost")
    address, result = router.last
    fence = replace(result.fence, **{"prefix_digest": b""} | claim)
    router.rounds.on_verdicts(address, [replace(result, fence=fence)], StepReport(), router.now)
    assert router.rounds.take_actions().events == []


def test_the_trees_of_one_message_go_to_their_own_verifiers(router):
    play(router, "lost b", f"verifier w {VERIFIER}", "submit t mode=auto prompt=7,8", "opened t draft", "opened t")
    play(router, "verdict t 4 on", TREE, "tree t 1,2")
    from_worker = [update._replace(lease_epoch=2, id=2) for update in router.trees.values()]
    router.rounds.relay_trees(trees_of(from_worker))
    assert router.drain_actions() == ["buffer on v: s tree 3 at 4 with 5,6,7,8", "buffer on w: t tree 3 at 3 with 1,2"]


def test_a_request_holds_its_batch_only_after_its_prefill():
    router = Router()
    play(router, "verifier v credit=8 step=0.008", "drafter a", "submit s", "opened s draft", "opened s")
    assert not router.rounds.cohorts["v"].in_lockstep
    play(router, "drafts s 4 5 6", "verdict s 4 5 6 7")
    assert router.rounds.cohorts["v"].in_lockstep


@pytest.mark.parametrize("drafts_ahead", [True, False])
def test_auto_without_its_unfit_model_drafts_ahead_if_the_workers_lookups_do(router, drafts_ahead):
    drafters = DrafterInfo("auto", "other", drafts_ahead=True), DrafterInfo("ngram", drafts_ahead=drafts_ahead)
    info = DraftInfo("d", drafters, "auto", fallback_drafter="lookups")
    drafter = info.drafter_for("", router.rounds.workers.resolve(""))
    assert (drafter.name, drafter.drafts_ahead) == ("lookups", drafts_ahead)
