"""Rounds behaviour that scripts cannot express: arbitrary responses, internal errors and draft decisions."""

import logging

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types import wire
from paceline.common.types.facts import RoundFact
from paceline.common.types.messages import StepReport, Trace, VerifyResult, round_trace
from paceline.common.types.params import SpeculationMode
from paceline.discovery.links import from_draft_results, from_verify_results
from paceline.router.rounds import rounds
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.sessions.session import Phase
from paceline.router.rounds.shared_state import MIN_TIMERS_TO_PRUNE
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import verifier_pb2 as verifier

from tests.unit.router.rounds.test_transcripts import Router

CALLER = Trace("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "vendor=value")


def played(*commands: str) -> Router:
    router = Router()
    for command in commands:
        router.play(command)
    return router


def test_an_internal_error_fails_only_its_own_session() -> None:
    router = played("verifier v", "submit s mode=off", "submit t mode=off", "opened s", "opened t")
    router.play("verdict t 4 lost")
    broken = VerifyResult(router.tasks["s"][1].fence, outcome=None)
    router.rounds.on_verdicts("v", [broken, router.last[1]], StepReport(), router.now)
    lines = router.drain_actions()
    assert any(line.startswith("s: PacelineError: internal error") for line in lines)
    assert "t: 4 at 0, target_only" in lines


def test_auto_drafts_from_the_second_round_of_a_verifier_on() -> None:
    router = played("verifier v", "drafter d", "submit s mode=auto", "opened s draft")
    assert not any(line.startswith("ask") for line in router.play("opened s"))  # that step is a prefill
    assert any(line.startswith("ask d for 3") for line in router.play("verdict s 4"))


def test_features_are_deferred_only_when_no_draft_request_follows() -> None:
    router = played("verifier v step=0.008", "drafter d", "submit s mode=auto max_tokens=190")
    router.play("opened s draft")
    router.play("opened s")
    later, draft_requests = [], []
    for _ in range(180):
        router.play("wait 0.008")
        requested_draft = any(line.startswith("ask") for line in router.play("verdict s 7 timed"))
        draft_requests.append(requested_draft)
        if requested_draft:
            router.play("wait 0.002")
            router.play("drafts s 1 1 1")  # never right
        later.append(router.tasks["s"][1].features_later)
    assert any(draft_requests[100:])  # in a trial
    assert not any(waits and asks for waits, asks in zip(later, draft_requests[1:], strict=False))
    assert sum(later) > 100


def test_no_more_is_drafted_than_can_still_be_committed() -> None:
    committed = ",".join(["4"] * 97)
    router = played("verifier v", "drafter d", f"submit s committed={committed}", "opened s draft", "opened s")
    assert router.draft_requests["s"][1].max_draft_tokens == 2


def test_a_rounds_trace_is_a_child_of_its_requests() -> None:
    first, second = round_trace(CALLER, 1), round_trace(CALLER, 2)
    assert len({CALLER.traceparent, first.traceparent, second.traceparent}) == 3
    assert first == round_trace(CALLER, 1)
    assert first.traceparent.split("-")[1] == CALLER.traceparent.split("-")[1]
    assert first.tracestate == CALLER.tracestate
    for unsampled in (Trace(), Trace(CALLER.traceparent[:-2] + "00")):
        assert round_trace(unsampled, 1) == unsampled


def test_observers_are_notified_of_every_finished_round() -> None:
    router, facts = Router(), list[RoundFact]()
    router.rounds = rounds.Rounds(RoundPolicy(), router.rounds.workers, observers=(facts.extend,))
    for command in ("verifier v", "submit s mode=off", "opened s", "verdict s 4", "verdict s 5", "cancel s"):
        router.play(command)
    assert [(fact.round_id, fact.committed and fact.committed.verdict.tokens) for fact in facts] == [
        (1, (4,)),
        (2, (5,)),
        (3, None),
    ]
    assert {fact.verifier for fact in facts[:2]} == {"v"}


def test_a_round_says_how_long_its_client_had_to_wait_for_it() -> None:
    router, facts = Router(), list[RoundFact]()
    router.rounds = rounds.Rounds(RoundPolicy(), router.rounds.workers, observers=(facts.extend,))
    script = """verifier v; submit s mode=off; wait 1; opened s; wait 2; verdict s 4; wait 4; verdict s 5
                behind s; wait 8; verdict s 6; wait 16; caught-up s; wait 32; verdict s 7"""
    for command in script.replace("\n", ";").split(";"):
        router.play(command)
    assert [fact.since_s for fact in facts] == [3, 4, 8, 32], "without the client's own pause"


@pytest.mark.parametrize("session_id", ["s{}", "resumed"])
def test_ended_sessions_do_not_keep_their_deadline_timers(session_id: str) -> None:
    router = played("verifier v", "submit running mode=off deadline=4")
    for number in range(4 * MIN_TIMERS_TO_PRUNE):
        router.play(f"submit {session_id.format(number)} mode=off deadline={1 + number / 1000}")
        router.play(f"cancel {session_id.format(number)}")
    num_timers = 0
    while (at := router.rounds.next_deadline()) < 4:
        router.rounds.tick(at)
        num_timers += 1
    assert num_timers < MIN_TIMERS_TO_PRUNE
    assert any("running: DeadlineExceeded" in line for line in router.play("wait 4"))


def test_late_drafts_are_counted() -> None:
    router = played("verifier v", "drafter d", "submit s", "opened s draft", "opened s", "wait 0.2", "drafts s 4 5 6")
    assert (router.rounds.counters.late_draft_tokens, router.rounds.counters.drafted_tokens) == (3, 0)


COUNTS = st.sampled_from([0, 1, 2, 5, 2**31, 2**32 - 1])
TOKENS = st.lists(COUNTS, max_size=6)
TIMES = st.builds(common.Timing, queue_us=COUNTS, step_us=COUNTS, residence_us=st.sampled_from([0, 9, 2**64 - 1]))
VERIFY_RESULTS = st.builds(
    verifier.VerifyResult,
    verdict=st.builds(
        verifier.Verdict,
        tokens=TOKENS,
        sources=st.lists(st.sampled_from([0, 1, 1, 2, 3]), max_size=6),
        verify_len=COUNTS,
        accepted=COUNTS,
        drafter=st.sampled_from(["", "", "grammar"]),
        finish=st.none() | st.builds(common.Finish, reason=st.integers(0, 3)),
    ),
    timing=TIMES,
)
DRAFTS = st.builds(
    draft.DraftResult,
    proposal=st.builds(draft.DraftProposal, tokens=TOKENS, confidence=st.lists(st.floats(width=32), max_size=6)),
    timing=TIMES,
)


@given(st.lists(st.tuples(VERIFY_RESULTS, DRAFTS), min_size=12, max_size=12), st.sampled_from(list(SpeculationMode)))
@settings(max_examples=60, deadline=None)
def test_no_well_formed_response_causes_an_internal_error(
    responses: list[tuple[verifier.VerifyResult, draft.DraftResult]], mode: SpeculationMode
) -> None:
    router = played("verifier v", "drafter d", f"submit s k=4 mode={mode.name.lower()}", "opened s")
    complain, sessions = RateLimitedLogger(logging.getLogger("test")), router.rounds.sessions
    for verify_result, drafts in responses:
        if "s" in router.draft_requests:
            address, draft_request = router.draft_requests.pop("s")
            drafts.fence.CopyFrom(wire.to_fence(draft_request.fence))
            results = from_draft_results(draft.DraftBatchResult(results=[drafts]), complain)
            router.rounds.on_drafts(address, results, router.now)
        router.play("wait 0.2")
        if "s" in router.tasks:
            address, task = router.tasks.pop("s")
            verify_result.fence.CopyFrom(wire.to_fence(task.fence))
            found, step = from_verify_results(verifier.VerifyBatchResult(results=[verify_result]), complain)
            router.rounds.on_verdicts(address, found, step, router.now)
            router.drain_actions()
        if "s" in sessions and sessions["s"].phase is Phase.OPENING:
            router.play("opened s")
        if "s" in sessions and sessions["s"].draft is not None and not sessions["s"].draft.incarnation:
            router.play("opened s draft")
    assert "internal error" not in "".join(router.play("phases"))


def test_a_fixed_k_gets_its_features_although_the_drafter_loses_in_auto_mode():
    router = played("verifier v step=0.008", "drafter d", "submit t mode=auto", "opened t draft", "opened t")
    for step in ("verdict t 4", "wait 0.09", "drafts t 1", "verdict t 5 timed"):
        router.play(step)
    assert router.tasks["t"][1].features_later
    for step in ("submit s", "opened s draft", "opened s", "drafts s 4"):
        router.play(step)
    assert not router.tasks["s"][1].features_later
