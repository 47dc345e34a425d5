"""Preemption: more sessions run than fit at full length, and their outputs are unchanged."""

from collections.abc import Sequence

from paceline.common.types.messages import SessionOpen, Verdict
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import PREEMPT_IDLE_S

from tests.unit.verifier.verifier_kit import (
    STEP_S,
    VOCAB,
    ScriptedEngine,
    make_verifier,
    opening,
    plain,
    run_step,
    task,
)

CONTEXT = 400


def small(kv_tokens: int, **limits: int) -> tuple[NativeVerifier, ScriptedEngine]:
    return make_verifier(ScriptedEngine(kv_tokens=kv_tokens, context_length=CONTEXT), **limits)


def chat(number: int, **changes: int) -> SessionOpen:
    """A session with a prompt of its own."""
    prompt = [(number + position * (number + 2)) % VOCAB for position in range(20)]
    return opening(f"s{number}", prompt, **{"max_tokens": 150, **changes})


def run_to_completion(
    verifier: NativeVerifier, engine: ScriptedEngine, sources: Sequence[SessionOpen]
) -> dict[str, tuple[int, ...]]:
    """Run open sessions to completion, releasing each when it finishes. Return their committed tokens."""
    outputs: dict[str, tuple[int, ...]] = {source.session_id: () for source in sources}
    numbers = dict.fromkeys(outputs, 1)
    for source in sources:
        verifier.submit("r1", task(source), 0.0)
    by_name, now = {source.session_id: source for source in sources}, 0.0
    while verifier.sessions:
        for result in run_step(verifier, engine, now):
            engine.table.check_integrity()
            name, outcome = result.fence.session_id, result.outcome
            assert isinstance(outcome, Verdict), outcome
            outputs[name] += outcome.tokens
            if outcome.finish is not None:
                assert verifier.release(name, 1)
                continue
            numbers[name] += 1
            ahead = plain(by_name[name], CONTEXT)[0][len(outputs[name]) :][: numbers[name] % 4]
            verifier.submit("r1", task(by_name[name], outputs[name], ahead, round_id=numbers[name]), now)
        now += STEP_S
    return outputs


def test_preemption_oversubscribes_the_kv_cache_without_changing_outputs() -> None:
    verifier, engine = small(640)  # three of 170 tokens
    sources = [chat(number) for number in range(8)]
    for source in sources:
        verifier.open(source, 0.0)
    assert run_to_completion(verifier, engine, sources) == {
        entry.session_id: plain(entry, CONTEXT)[0] for entry in sources
    }
    together = max(len(plan.slices) for plan in engine.plans)
    report = verifier.report(engine.plans[-1], 0.0)
    assert together > 3
    assert report.preemptions > 0
    assert report.waiting == 0
    assert 0 < report.recomputed_tokens < 640, "what nobody needed meanwhile is found again"
    starts = [piece.start for plan in engine.plans for piece in plan.slices if piece.session_id == "s0"]
    assert starts == sorted(starts), "the first to have come goes on"


def test_new_sessions_wait_while_the_kv_cache_is_full() -> None:
    verifier, engine = small(11 * 16)
    sources = [chat(number) for number in range(3)]
    for source in sources:
        verifier.open(source, 0.0)
        verifier.submit("r1", task(source), 0.0)
    run_step(verifier, engine)
    assert list(engine.held) == ["s0"], "each may go on for a while, so there is no room for two"
    assert verifier.report(engine.plans[-1], 0.0).waiting == 2
    assert verifier.plan(0.0) is None
    assert verifier.release("s0", 1)
    run_step(verifier, engine)
    assert list(engine.held) == ["s1"]


def test_a_slow_client_does_not_block_others() -> None:
    verifier, engine = small(11 * 16)
    sources = [chat(number) for number in range(2)]
    for source in sources:
        verifier.open(source, 0.0)
        verifier.submit("r1", task(source), 0.0)
    (first,) = run_step(verifier, engine)
    assert verifier.plan(PREEMPT_IDLE_S / 2) is None
    (second,) = run_step(verifier, engine, PREEMPT_IDLE_S + STEP_S)
    assert (first.fence.session_id, second.fence.session_id) == ("s0", "s1")
    assert isinstance(first.outcome, Verdict)
    later = 3 * PREEMPT_IDLE_S
    verifier.submit("r1", task(sources[0], first.outcome.tokens, round_id=2), later)
    (again,) = run_step(verifier, engine, later)
    assert isinstance(again.outcome, Verdict)
    assert (*first.outcome.tokens, *again.outcome.tokens) == plain(sources[0], CONTEXT)[0][:2]
