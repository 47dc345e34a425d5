"""Prefix caching: sessions of one tenant reuse computed tokens, with unchanged outputs."""

from dataclasses import replace

from paceline.common.types.facts import StepPart
from paceline.common.types.messages import SessionOpen, Verdict
from paceline.verifier.native.verifier import NativeVerifier

from tests.unit.verifier.verifier_kit import VOCAB, ScriptedEngine, make_verifier, opening, plain, task

PROMPT = tuple((5 * position + position // 7) % VOCAB for position in range(40))


def one_round(verifier: NativeVerifier, engine: ScriptedEngine, source: SessionOpen) -> StepPart:
    """Open a session and serve its first round."""
    verifier.open(source, 0.0)
    verifier.submit(source.router_id, task(source), 0.0)
    while (plan := verifier.plan(0.0)) is not None:
        served = verifier.complete(plan, engine.step(plan), 0.0)
        verifier.check_integrity()
        engine.table.check_integrity()
    [result] = served.results
    [part] = served.parts
    assert isinstance(result.outcome, Verdict)
    assert result.outcome.tokens == plain(source)[0][:1]
    assert result.outcome.cached == part.reused
    return part


def starts(engine: ScriptedEngine) -> dict[str, int]:
    """Where each session's first slice began."""
    found: dict[str, int] = {}
    for plan in engine.plans:
        for piece in plan.slices:
            found.setdefault(piece.session_id, piece.start)
    return found


def test_a_prompt_is_computed_once() -> None:
    verifier, engine = make_verifier()
    assert one_round(verifier, engine, opening("a", PROMPT)).reused == 0
    assert one_round(verifier, engine, opening("b", (*PROMPT[:35], 1, 2))).reused == 32
    assert verifier.release("a", 1)
    assert verifier.release("b", 1)
    assert one_round(verifier, engine, opening("c", PROMPT, choice=3)).reused == 32
    assert starts(engine) == {"a": 0, "b": 32, "c": 32}


def test_committed_tokens_are_shared_too() -> None:
    verifier, engine = make_verifier()
    first = opening("a", PROMPT, max_tokens=20)
    output = plain(first)[0]
    verifier.open(first, 0.0)
    verifier.submit("r1", task(first, drafts=output[:12]), 0.0)
    plan = verifier.plan(0.0)
    assert plan is not None
    verifier.complete(plan, engine.step(plan), 0.0)
    assert one_round(verifier, engine, opening("b", (*PROMPT, *output[:10], 3))).reused == 48


def test_equal_prompts_that_arrive_together_are_computed_once() -> None:
    verifier, engine = make_verifier(step_tokens=20)
    for name in "abc":
        verifier.open(opening(name, PROMPT), 0.0)
        verifier.submit("r1", task(opening(name, PROMPT)), 0.0)
    while (plan := verifier.plan(0.0)) is not None:
        verifier.complete(plan, engine.step(plan), 0.0)
        verifier.check_integrity()
    assert starts(engine) == {"a": 0, "b": 32, "c": 32}
    assert sum(plan.rows for plan in engine.plans) == 40 + 8 + 8


def test_tenants_do_not_share() -> None:
    verifier, engine = make_verifier()
    one_round(verifier, engine, opening("a", PROMPT, tenant="x"))
    assert one_round(verifier, engine, opening("b", PROMPT, tenant="y")).reused == 0
    assert one_round(verifier, engine, opening("c", PROMPT, tenant="x")).reused == 32


def test_sharing_can_be_turned_off() -> None:
    verifier, engine = make_verifier(share_prefixes=False)
    one_round(verifier, engine, opening("a", PROMPT))
    assert one_round(verifier, engine, opening("b", PROMPT)).reused == 0


def test_a_rejected_draft_is_not_shared() -> None:
    verifier, engine = make_verifier()
    first = opening("a", PROMPT[:30], max_tokens=20)
    wrong = tuple((token + 1) % VOCAB for token in plain(first)[0][:6])
    verifier.open(first, 0.0)
    verifier.submit("r1", task(first, drafts=wrong), 0.0)
    plan = verifier.plan(0.0)
    assert plan is not None
    assert plan.slices[0].end == 36
    verifier.complete(plan, engine.step(plan), 0.0)
    assert one_round(verifier, engine, opening("b", (*PROMPT[:30], *wrong))).reused == 16


def test_a_step_that_failed_leaves_nothing_to_share() -> None:
    verifier, engine = make_verifier()
    first = opening("a", PROMPT)
    one_round(verifier, engine, first)
    verifier.submit("r1", task(first, plain(first)[0][:1], round_id=2), 0.0)
    plan = verifier.plan(0.0)
    assert plan is not None
    verifier.fail(plan, 0.0)
    assert one_round(verifier, engine, opening("b", PROMPT)).reused == 0


def test_a_prompt_whose_log_probabilities_are_wanted_is_computed() -> None:
    verifier, engine = make_verifier()
    first = opening("a", PROMPT)
    one_round(verifier, engine, first)
    wanted = replace(first, session_id="b", sampling=replace(first.sampling, prompt_logprobs=0))
    verifier.open(wanted, 0.0)
    verifier.submit("r1", task(wanted), 0.0)
    plan = verifier.plan(0.0)
    assert plan is not None
    assert plan.slices[0].start == 0


def test_a_lease_far_back_restarts_from_the_prefix_cache() -> None:
    verifier, engine = make_verifier()
    first = opening("a", PROMPT)
    one_round(verifier, engine, first)
    one_round(verifier, engine, opening("a", (*PROMPT[:20], 7), lease_epoch=2))
    assert engine.plans[-1].slices[0].start == 16
    one_round(verifier, engine, opening("a", PROMPT, lease_epoch=3))
    assert engine.plans[-1].slices[0].start == 32


def test_shared_pages_are_held_once() -> None:
    verifier, engine = make_verifier(ScriptedEngine(kv_tokens=8 * 16))
    for name in "abc":
        one_round(verifier, engine, opening(name, PROMPT, max_tokens=8))
    assert engine.table.free_tokens == 3 * 16
