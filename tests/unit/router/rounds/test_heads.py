"""How the router divides drafting between a verifier's head and draft workers."""

from dataclasses import replace

import pytest
from paceline.common.types.messages import HEAD, DraftResult, Proposal
from paceline.common.types.params import MAX_DRAFT_TOKENS, SamplingParams, SpeculationMode, SpeculationParams
from paceline.router.rounds.drafts.heads import draft_sources
from paceline.router.rounds.sessions.session import Phase, SessionSpec
from paceline.speculation.steering import Restriction, Scope, Steering

from tests.unit.router.rounds.test_draft_recovery import play
from tests.unit.router.rounds.test_rounds import played

VERIFIER = "verifier v head=mtp k=4 credit=64 step=0.008"
AUTO_SESSION = ("drafter d", "submit s mode=auto k=4 max_tokens=190", "opened s draft", "opened s")


def limited(model_id, max_k, fallback=""):
    return Steering((Restriction(Scope(model_id), max_k, fallback),))


@pytest.mark.parametrize(
    ("mode", "k", "fields", "expected"),
    [
        ("AUTO", None, {}, (4, "", MAX_DRAFT_TOKENS)),
        ("AUTO", 9, {"drafter": "auto"}, (4, "auto", 0)),
        ("AUTO", 2, {"drafter": HEAD}, (2, None, 0)),
        ("AUTO", None, {"drafter": HEAD}, (4, None, 0)),
        ("AUTO", None, {"drafter": "ngram"}, (0, "ngram", 0)),
        ("AUTO", 0, {}, (0, None, 0)),
        ("OFF", None, {"drafter": HEAD}, (0, None, 0)),
        ("FIXED", 3, {}, (3, None, 0)),
        ("FIXED", 3, {"prediction": (1, 2)}, (3, "", 0)),
        ("FIXED", 3, {"sampling": SamplingParams(min_tokens=2)}, (3, None, 0)),
    ],
)
def test_the_request_selects_the_sources(mode, k, fields, expected):
    spec = replace(SessionSpec("s", (1,), SamplingParams(), SpeculationParams(SpeculationMode[mode], k)), **fields)
    assert draft_sources(spec, played(VERIFIER).rounds.workers.resolve(""), Steering()) == expected


def test_a_guardrails_limit_reaches_a_verifier_that_decodes_on_credit():
    router = played(VERIFIER, "submit s", "opened s", "verdict s 4 on")
    for steering, limit in ((limited("mtp", 1), 1), (limited("mtp", 0), 0), (limited("other", 0), 3)):
        router.rounds.steer(steering, router.now)
        router.play("verdict s 4 on")
        task = router.tasks["s"][1]
        assert (task.is_update, task.max_head_drafts) == (True, limit)


def test_a_guardrail_can_replace_the_head_with_a_remote_drafter_and_the_reverse():
    router = played(VERIFIER, "drafter d", "submit s", "opened s")
    session = router.rounds.sessions["s"]
    router.rounds.steer(limited("mtp", 0, "ngram"), router.now)
    assert (session.max_head_drafts, session.draft.drafter.name) == (0, "ngram")
    router.rounds.submit(replace(session.spec, session_id="t", drafter="ngram"), session.model, router.now)
    router.rounds.steer(limited(session.draft.drafter.model_id, 0, HEAD), router.now)
    assert (session.max_head_drafts, session.draft) == (3, None)
    assert router.rounds.sessions["t"].max_head_drafts == 3


def test_failover_to_a_verifier_without_a_head_finds_a_draft_worker():
    router = played(VERIFIER, "drafter d", "submit s", "opened s", "verifier plain", "lost v")
    assert any(line.startswith("open s on d") for line in router.play("opened s"))
    assert router.tasks["s"][1].max_head_drafts == 0


@pytest.mark.parametrize(("head_tokens", "remote_wins"), [("7 7 7 7", False), ("7", True)])
def test_remote_drafts_are_sent_and_awaited_only_if_they_beat_the_head(head_tokens, remote_wins):
    router = played(VERIFIER, "submit t", "opened t", "verdict t 7 on", *[f"verdict t {head_tokens} head on"] * 150)
    play(router, "cancel t", *AUTO_SESSION, "verdict s 7")
    session = router.rounds.sessions["s"]
    sent = False
    for _ in range(20):
        if session.phase is Phase.DRAFTING:
            proposal = Proposal((7, 7), "ngram", "copies", (0.9, 0.9))
            router.play("wait 0.004")
            router.rounds.on_drafts("d", [DraftResult(router.draft_requests["s"][1].fence, proposal)], router.now)
        router.play("wait 0.008")
        sent |= bool(router.tasks["s"][1].proposal.tokens)
        router.play("verdict s 7 7 7 timed" if sent else f"verdict s {head_tokens} head timed")
    assert (sent, session.slot.waits) == (remote_wins, remote_wins)
