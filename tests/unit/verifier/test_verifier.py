"""The verifier, operation by operation."""

from dataclasses import replace

import pytest
from paceline.common.types.messages import (
    Finish,
    FinishReason,
    Resync,
    ResyncReason,
    TokenSource,
    Verdict,
)
from paceline.verifier.native.schedule import MIN_PREFILL_CHUNK
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import PREEMPT_IDLE_S, VerifierLimits

from tests.unit.verifier.expected_outputs import EXPECTED, S1, WRONG
from tests.unit.verifier.verifier_kit import (
    EOS,
    STEP_S,
    TRACE,
    VOCAB,
    ScriptedEngine,
    Words,
    make_verifier,
    opening,
    plain,
    run_step,
    task,
    verdict_of,
)


def test_a_round_without_draft_commits_the_targets_token() -> None:
    verifier, engine = make_verifier()
    verifier.open(S1, 0.0)
    assert verifier.submit("r1", task(S1), 1.0) is None
    verdict = verdict_of(run_step(verifier, engine, 3.0))
    assert (verdict.tokens, verdict.sources) == (EXPECTED[:1], (TokenSource.TARGET_ONLY,))
    assert (verdict.verify_len, verdict.accepted, verdict.verifier_model_id) == (0, 0, "scripted")


@pytest.mark.parametrize(
    ("drafts", "committed", "accepted", "last"),
    [
        (EXPECTED[:3], 4, 3, TokenSource.BONUS),
        ((*EXPECTED[:2], WRONG[2]), 3, 2, TokenSource.CORRECTED),
        ((WRONG[0], *EXPECTED[1:3]), 1, 0, TokenSource.CORRECTED),
    ],
)
def test_matching_drafts_are_accepted(
    drafts: tuple[int, ...], committed: int, accepted: int, last: TokenSource
) -> None:
    verifier, engine = make_verifier()
    verifier.open(S1, 0.0)
    verifier.submit("r1", task(S1, drafts=drafts), 0.0)
    verdict = verdict_of(run_step(verifier, engine))
    assert verdict.tokens == EXPECTED[:committed]
    assert verdict.sources == (TokenSource.ACCEPTED,) * accepted + (last,)
    assert (verdict.verify_len, verdict.accepted) == (3, accepted)
    assert verifier.tokens("s1") == (*S1.tokens, *EXPECTED[:committed])


def test_the_next_round_schedules_only_uncomputed_tokens() -> None:
    verifier, engine = make_verifier()
    verifier.open(S1, 0.0)
    verifier.submit("r1", task(S1, drafts=(*EXPECTED[:2], WRONG[2])), 0.0)
    run_step(verifier, engine)
    verifier.submit("r1", task(S1, EXPECTED[:3], EXPECTED[3:4], round_id=2), 0.0)
    assert verdict_of(run_step(verifier, engine)).tokens == EXPECTED[3:5]
    piece = engine.plans[-1].slices[0]
    assert (piece.start, piece.tokens, piece.samples) == (5, EXPECTED[2:4], 2)


def test_queue_step_and_total_times_are_separate() -> None:
    verifier, engine = make_verifier()
    verifier.open(S1, 0.0)
    verifier.submit("r1", task(S1), 1.0)
    plan = verifier.plan(1.5)
    assert plan is not None
    [result] = verifier.complete(plan, engine.step(plan), 2.0).results
    timing = result.timing
    assert (timing.queue_us, timing.step_us, timing.residence_us) == (500_000, STEP_S * 1e6, 1_000_000)


def test_a_step_is_reported_to_tracing() -> None:
    verifier, engine = make_verifier(step_tokens=2)
    verifier.open(replace(S1, request_id="q", tenant="t"), 0.0)
    verifier.submit("r1", task(S1, drafts=EXPECTED[:1]), 0.0)
    spans = []
    for _ in range(2):
        plan = verifier.plan(0.0)
        assert plan is not None
        spans += verifier.complete(plan, engine.step(plan), 0.0).parts
    assert [(s.trace, s.session_id, s.request_id, s.tenant, s.round_id) for s in spans] == [
        (TRACE, "s1", "q", "t", 1)
    ] * 2
    assert [(s.rows, s.verify_len, s.accepted) for s in spans] == [(2, 0, 0), (2, 1, 1)]


def test_a_prompt_over_the_token_budget_is_prefilled_in_chunks() -> None:
    verifier, engine = make_verifier(step_tokens=4)
    long = opening(tokens=tuple(i % VOCAB for i in range(10)))
    verifier.open(long, 0.0)
    verifier.submit("r1", task(long), 0.0)
    assert run_step(verifier, engine) == run_step(verifier, engine) == []
    assert verdict_of(run_step(verifier, engine)).tokens == plain(long)[0][:1]
    assert [(p.slices[0].start, p.rows, p.slices[0].samples) for p in engine.plans] == [(0, 4, 0), (4, 4, 0), (8, 2, 1)]


def test_drafts_are_clipped_to_what_can_be_committed() -> None:
    verifier, engine = make_verifier(max_draft_tokens=2)
    short = opening(max_tokens=5)
    verifier.open(short, 0.0)
    verifier.submit("r1", task(short, drafts=EXPECTED[:5]), 0.0)
    assert verdict_of(run_step(verifier, engine)).verify_len == 2  # max_draft_tokens
    verifier.submit("r1", task(short, EXPECTED[:3], EXPECTED[3:8], round_id=2), 0.0)
    verdict = verdict_of(run_step(verifier, engine))
    assert (verdict.verify_len, verdict.tokens) == (1, EXPECTED[3:5])  # two tokens remain, one of them the bonus
    assert verdict.finish == Finish(FinishReason.LENGTH)


def test_a_draft_token_the_target_does_not_know_ends_the_draft() -> None:
    verifier, engine = make_verifier()
    verifier.open(S1, 0.0)
    verifier.submit("r1", task(S1, drafts=(EXPECTED[0], VOCAB, EXPECTED[2])), 0.0)
    verdict = verdict_of(run_step(verifier, engine))
    assert (verdict.verify_len, verdict.tokens) == (1, EXPECTED[:2])


def test_tokens_past_a_stop_are_never_committed_though_they_agreed() -> None:
    verifier, engine = make_verifier()
    source = opening(stop_token_ids=(EXPECTED[1],))
    assert EXPECTED[0] != EXPECTED[1]
    verifier.open(source, 0.0)
    verifier.submit("r1", task(source, drafts=EXPECTED[:4]), 0.0)
    verdict = verdict_of(run_step(verifier, engine))
    assert (verdict.tokens, verdict.sources) == (EXPECTED[:2], (TokenSource.ACCEPTED,) * 2)
    assert (verdict.verify_len, verdict.accepted) == (4, 4)
    assert verdict.finish == Finish(FinishReason.STOP, stop_token_id=EXPECTED[1])


def test_a_round_after_the_end_repeats_the_finish_reason() -> None:
    verifier, engine = make_verifier()
    source = opening(max_tokens=1)
    verifier.open(source, 0.0)
    verifier.submit("r1", task(source), 0.0)
    verdict = verdict_of(run_step(verifier, engine))
    repeated = verifier.submit("r1", task(source), 0.0)
    assert repeated is not None
    assert repeated.outcome == verdict
    later = verifier.submit("r1", task(source, verdict.tokens, round_id=2), 0.0)
    assert later is not None
    assert later.outcome == Verdict((), (), 0, 0, finish=verdict.finish, verifier_model_id="scripted")


def test_a_session_opened_at_its_end_is_finished() -> None:
    verifier, _ = make_verifier()
    source = opening(committed=(0, EOS), ignore_eos=False)
    verifier.open(source, 0.0)
    result = verifier.submit("r1", task(source), 0.0)
    assert result is not None
    assert isinstance(result.outcome, Verdict)
    assert result.outcome.finish == Finish(FinishReason.STOP, stop_token_id=EOS)


def test_a_failed_step_drops_only_its_sessions() -> None:
    verifier, engine = make_verifier(step_tokens=2)
    first, second, third = (opening(name, tokens=(1,)) for name in ("s1", "s2", "s3"))
    for source in (first, second, third):
        verifier.open(source, 0.0)
        verifier.submit("r1", task(source), 0.0)
    plan = verifier.plan(0.0)
    assert plan is not None
    verifier.release("s2", 1)
    served = verifier.fail(plan, 0.0)
    verifier.check_integrity()
    assert [result.outcome for result in served.results] == [Resync(ResyncReason.UNKNOWN_SESSION)]
    assert not engine.held
    assert verdict_of(run_step(verifier, engine)).tokens == plain(third)[0][:1]
    verifier.open(first, 0.0)


def test_steps_end_in_order() -> None:
    verifier, engine = make_verifier()
    verifier.open(S1, 0.0)
    verifier.submit("r1", task(S1), 0.0)
    plan = verifier.plan(0.0)
    assert plan is not None
    with pytest.raises(AssertionError, match="is still running"):
        verifier.plan(0.0)
    with pytest.raises(AssertionError, match="is not running"):
        verifier.complete(replace(plan, step_id=9), engine.step(plan), 0.0)


def test_prefills_are_chunked_however_long_decodes_have_waited() -> None:
    engine = ScriptedEngine(context_length=1000)
    curve = ((1, 0.010), (64, 0.073))
    verifier = NativeVerifier(
        engine, engine.info, limits=VerifierLimits(), incarnation="inc-1", detokenizer=Words, cost_curve=curve
    )
    decoding, prompt = opening("answer", max_tokens=9), opening("prompt", [1] * 300, max_tokens=1)
    verifier.open(decoding, 0.0)
    verifier.submit("r1", task(decoding), 0.0)
    (result,) = run_step(verifier, engine)
    verifier.open(prompt, 0.0)
    verifier.submit("r1", task(decoding, verdict_of([result]).tokens, round_id=2), 0.0)
    verifier.submit("r1", task(prompt), 0.0)
    plan = verifier.plan(10 * PREEMPT_IDLE_S)
    assert plan is not None
    assert [(piece.session_id, len(piece.tokens)) for piece in plan.slices] == [
        ("answer", 1),
        ("prompt", MIN_PREFILL_CHUNK),
    ]


def test_a_prefill_only_step_waits_for_decodes_in_flight() -> None:
    engine = ScriptedEngine(context_length=1000)
    verifier = NativeVerifier(
        engine,
        engine.info,
        limits=VerifierLimits(),
        incarnation="inc-1",
        detokenizer=Words,
        cost_curve=((1, 0.010), (64, 0.073)),
    )
    decoding, prompt = opening("answer", max_tokens=9), opening("prompt", [1] * 300, max_tokens=1)
    verifier.open(decoding, 0.0)
    verifier.submit("r1", task(decoding), 0.0)
    (result,) = run_step(verifier, engine)
    assert not verifier.decode_wait_s(0.0), "nothing else is to be done"
    verifier.open(prompt, 0.0)
    verifier.submit("r1", task(prompt), 0.0)
    assert verifier.decode_wait_s(0.0) == pytest.approx(0.010), "one read of the weights"
    assert not verifier.decode_wait_s(2 * PREEMPT_IDLE_S), "it doesn't seem to come"
    verifier.submit("r1", task(decoding, verdict_of([result]).tokens, round_id=2), 0.0)
    assert not verifier.decode_wait_s(0.0), "it is here"
