"""Which draft tokens a step verifies."""

import random
from dataclasses import replace
from functools import partial
from itertools import accumulate, product
from operator import mul

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.types import wire
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import Proposal
from paceline.speculation.draft_scheduler import DraftOffer, select, select_packed
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits

from tests.unit.verifier.round_engine_kit import ScriptedRoundEngine, finished, run_step
from tests.unit.verifier.test_verifier_grammars import REGEX, Anything
from tests.unit.verifier.verifier_kit import ScriptedEngine, Words, opening, plain, task


def offer(*confidence, **options):
    return DraftOffer(len(confidence), confidence, **options)


def verifier_of(delegating, **limits):
    engine = ScriptedRoundEngine(grammar=finished(ForcesThreeTokens())) if delegating else ScriptedEngine()
    create = DelegatingVerifier if delegating else partial(NativeVerifier, engine)
    options = {"incarnation": "inc-1", "detokenizer": Words, "cost_curve": ((1, 1), (9, 3))}
    return create(engine.info, limits=VerifierLimits(**limits), **options), engine


def test_rows_go_to_the_likeliest_tokens_whichever_request_has_them():
    offers = [offer(0.9, 0.9, 0.9, 0.5), offer(0.3, 0.99), offer(0.6, 0.5)]
    assert [select(offers, budget) for budget in (0, 2, 4, 100)] == [[0, 0, 0], [2, 0, 0], [3, 0, 1], [4, 2, 2]]


@pytest.mark.parametrize(("budget", "expected"), [(3, [3, 0]), (4, [4, 0]), (5, [4, 1])])
def test_a_fixed_k_takes_its_part_of_the_budget_first(budget, expected):
    offers = [DraftOffer(4), offer(0.6, 0.9, 0.9)]
    assert select(offers, budget) == expected


def test_forced_tokens_count_as_certain():
    offers = [offer(0.99, 0.99), DraftOffer(4), DraftOffer(3, forced=True)]
    assert select(offers, 3) == [0, 0, 3]


@given(
    confidences=st.lists(st.lists(st.floats(0.01, 1), max_size=3), min_size=1, max_size=3),
    budget=st.integers(0, 9),
)
def test_no_other_choice_gains_more(confidences, budget):
    def gain(counts):
        return sum(sum(accumulate(values[:count], mul)) for values, count in zip(confidences, counts, strict=True))

    choices = [
        counts for counts in product(*(range(len(values) + 1) for values in confidences)) if sum(counts) <= budget
    ]
    chosen = tuple(select([offer(*values) for values in confidences], budget))
    assert chosen in choices
    assert gain(chosen) == pytest.approx(max(map(gain, choices)))


@pytest.mark.parametrize(("step_tokens", "expected"), [(8, 7), (64, 9)])
def test_a_verifier_trims_only_what_exceeds_its_token_budget(step_tokens, expected):
    verifier, engine = verifier_of(False, step_tokens=step_tokens)
    source = opening(max_tokens=20)
    text, _ = plain(source)
    verifier.open(source, 0.0)
    proposal = Proposal(text[1:10], confidence=(0.1,) * 9)
    for sent in task(source), replace(task(source, text[:1], round_id=2), proposal=proposal, trimmable=True):
        verifier.submit("r1", wire.from_verify_task(wire.to_verify_task(sent)), 0.0)
        plan = verifier.plan(0.0)
        [result] = verifier.complete(plan, engine.step(plan), 0.0).results
    assert (result.outcome.verify_len, result.outcome.tokens) == (expected, text[1 : expected + 2])


class ForcesThreeTokens(Anything):
    def forced(self, following):
        return (1, 2, 3)


@pytest.mark.parametrize(
    ("delegating", "step_tokens", "expected"),
    [(False, 6, [0, 0, 3]), (False, 10, [0, 4, 3]), (False, 11, [1, 4, 3]), (True, 6, [4, 4, 3])],
)
def test_rows_go_to_forced_tokens_then_a_fixed_k_then_the_rest(delegating, step_tokens, expected):
    """vLLM has a token budget of its own, so ``step_tokens`` cuts nothing there."""
    verifier, engine = verifier_of(delegating, step_tokens=step_tokens)
    sources = [opening(name, (1,), max_tokens=20) for name in ("auto", "fixed", "grammar")]
    for source, grammar in zip(sources, (None, None, ForcesThreeTokens()), strict=True):
        sampling = replace(source.sampling, grammar=grammar and REGEX, ignore_eos=not grammar)
        verifier.open(replace(source, sampling=sampling), 0.0, grammar)
        verifier.submit("r1", task(source), 0.0)

    def step():
        results, _ = run_step(verifier, engine)
        return [result.outcome for result in sorted(results, key=lambda result: result.fence.session_id)]

    drafts = Proposal((1, 2, 3, 4), confidence=(0.99, 0.99, 0.1, 0.9))
    for source, first, proposal in zip(sources, step(), (drafts, drafts, Proposal(())), strict=True):
        second = task(source, first.tokens, round_id=2)
        verifier.submit("r1", replace(second, proposal=proposal, trimmable=source.session_id != "fixed"), 0.0)
    assert [verdict.verify_len for verdict in step()] == expected


@pytest.mark.parametrize("confidence", [[0.5], [0.5, 1.5], [0.5, float("nan")]])
def test_malformed_confidences_are_refused(confidence):
    message = wire.to_verify_task(task(opening(), drafts=(1, 2)))
    message.confidence.extend(confidence)
    with pytest.raises(InvalidRequest, match="confidence"):
        wire.from_verify_task(message)


def test_packed_confidences_select_the_same_tokens() -> None:
    rng = random.Random(0)
    for _ in range(200):
        chains = [bytes(rng.choices((0, 10, 128, 255), k=rng.randrange(5))) for _ in range(4)]
        offers = [DraftOffer(len(chain), [value / 255 for value in chain]) for chain in chains]
        budget = rng.randrange(12)
        assert select_packed(chains, budget) == select(offers, budget)
