"""Rejection mode and relaxed acceptance from drafter to verdict, including the draft distributions."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from paceline.common.types import wire
from paceline.common.types.messages import (
    DraftResult,
    Fence,
    PrefixDigest,
    Proposal,
    SparseDistribution,
    Verdict,
    VerifyTask,
)
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.drafters.interface import Drafter, DraftRequest, DraftSession
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.model import ModelDrafter
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files
from paceline.router.rounds.drafts.requests import truncate_to_vocab
from paceline.text.codec import TextCodec
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits

from tests.unit.draft.draft_kit import opening

VOCAB = 16
PROMPT = (1, 2, 3, 1, 2)
TARGET = FakeOptions(vocab_size=VOCAB, order=1, spread=1.0, eos=0)


def verifier(**limits: Any) -> NativeVerifier:
    engine = FakeEngine(TARGET, sleep=None)
    detokenizer = TextCodec(fake_tokenizer_files()).detokenizer
    made = NativeVerifier(
        engine, engine.info, limits=VerifierLimits(**limits), incarnation="v", detokenizer=detokenizer
    )
    made.engine = engine  # type: ignore[attr-defined]
    return made


def fence(tokens: list[int], round_id: int) -> Fence:
    return Fence("s", "v", 1, round_id, len(tokens), PrefixDigest(tokens).value)


def verify(target: NativeVerifier, tokens: list[int], proposal: Proposal, round_id: int = 1) -> Verdict:
    """One round, over the wire."""
    message = wire.to_verify_task(VerifyTask(fence(tokens, round_id), proposal))
    assert target.submit("r", wire.from_verify_task(message), 0.0) is None
    plan = target.plan(0.0)
    assert plan is not None
    [result] = target.complete(plan, target.engine.step(plan), 0.0).results  # type: ignore[attr-defined]
    target.check_integrity()
    assert isinstance(result.outcome, Verdict)
    return result.outcome


def generate(params: SamplingParams, drafter: Drafter | None, k: int) -> tuple[list[int], int]:
    """Generate a whole output. Return it and the number of accepted drafts."""
    target = verifier()
    begun = opening("s", PROMPT, sampling=params)
    target.open(begun, 0.0)
    session = DraftSession.opened(begun, "")
    if drafter is not None:
        drafter.open(session)
    accepted = round_id = 0
    while len(session.tokens) < len(PROMPT) + params.max_tokens:
        round_id += 1
        count = min(k, len(PROMPT) + params.max_tokens - len(session.tokens) - 1)
        proposal = Proposal(())
        if drafter is not None and count:
            (proposal,) = drafter.propose([DraftRequest("s", len(session.tokens), count)])
        message = wire.to_draft_result(DraftResult(fence(session.tokens, round_id), proposal))
        outcome = wire.from_draft_result(message).outcome
        assert isinstance(outcome, Proposal)
        verdict = verify(target, session.tokens, outcome, round_id)
        accepted += verdict.accepted
        assert not verdict.lossy or params.relaxed_acceptance is not None
        session.tokens.extend(verdict.tokens)
    return session.tokens[len(PROMPT) :], accepted


def model(quality: float = 0.7) -> ModelDrafter:
    return ModelDrafter(FakeEngine(replace(TARGET, quality=quality), sleep=None))


REJECTING = SamplingParams(seed=3, max_tokens=64, verification_mode=VerificationMode.REJECTION)
DRAFTERS: dict[str, Callable[[], Drafter]] = {"model": model, "ngram": lambda: NgramDrafter(1, 2)}


@pytest.mark.parametrize("name", DRAFTERS)
def test_the_same_drafts_give_the_same_text_and_some_are_accepted(name: str) -> None:
    first, accepted = generate(REJECTING, DRAFTERS[name](), 4)
    assert (first, accepted) == generate(REJECTING, DRAFTERS[name](), 4)
    assert accepted > 0


def test_without_drafts_the_output_matches_agreement_mode() -> None:
    agreement = replace(REJECTING, verification_mode=VerificationMode.AGREEMENT)
    assert generate(REJECTING, None, 0) == generate(agreement, None, 0)


@pytest.mark.parametrize("name", DRAFTERS)
def test_greedy_output_matches_agreement_mode(name: str) -> None:
    greedy = replace(REJECTING, temperature=0.0)
    agreement = replace(greedy, verification_mode=VerificationMode.AGREEMENT)
    assert generate(greedy, DRAFTERS[name](), 4) == generate(agreement, DRAFTERS[name](), 4)


def test_a_perfect_drafter_is_always_accepted() -> None:
    """TV is 0 where the whole vocabulary fits into the distribution sent."""
    tokens, accepted = generate(REJECTING, model(1.0), 3)
    assert accepted >= len(tokens) * 3 // 4 - 1


def test_drafting_continues_past_a_stop_token() -> None:
    """A shorter draft would meet the deadline more often, so whether it is verified would depend on its content."""
    ending = FakeEngine(FakeOptions(vocab_size=VOCAB, eos=1.0), sleep=None)
    drafter = ModelDrafter(ending)
    drafter.open(DraftSession.opened(opening("s", PROMPT, sampling=REJECTING), ""))
    (proposal,) = drafter.propose([DraftRequest("s", len(PROMPT), 4)])
    assert len(proposal.tokens) == len(proposal.distributions) == 4


def test_lookup_drafts_are_point_masses() -> None:
    drafter = NgramDrafter()
    drafter.open(DraftSession.opened(opening("s", PROMPT, sampling=REJECTING), ""))
    drafter.open(DraftSession.opened(opening("a", PROMPT), ""))
    rejecting, agreeing = drafter.propose([DraftRequest("s", len(PROMPT), 2), DraftRequest("a", len(PROMPT), 2)])
    assert rejecting.distributions == tuple(SparseDistribution((token,), (1.0,)) for token in rejecting.tokens) != ()
    assert (agreeing.tokens, agreeing.distributions) == (rejecting.tokens, ())


def _even(*ids: int) -> SparseDistribution:
    return SparseDistribution(ids, (1 / len(ids),) * len(ids))


def test_an_out_of_vocabulary_draft_is_rejected_at_its_position() -> None:
    target = verifier()
    target.open(opening("s", PROMPT, sampling=REJECTING), 0.0)
    foreign = Proposal((VOCAB + 1, 3), "d", "m", distributions=(_even(VOCAB + 1, 5), _even(3)))
    assert truncate_to_vocab(foreign, VOCAB) == foreign
    verdict = verify(target, list(PROMPT), foreign)
    assert (verdict.verify_len, verdict.accepted, len(verdict.tokens)) == (1, 0, 1)
    assert verdict.tokens[0] < VOCAB
    agreeing = Proposal((3, VOCAB + 1), "d", "m")
    assert truncate_to_vocab(agreeing, VOCAB).tokens == (3,)


@pytest.mark.parametrize("forbidding", [{"bad_words": ((3,),)}, {"min_tokens": 8, "stop_token_ids": (3,)}])
def test_a_forbidden_draft_is_verified_and_never_accepted(forbidding: dict[str, Any]) -> None:
    target = verifier()
    target.open(opening("s", PROMPT, sampling=replace(REJECTING, **forbidding)), 0.0)
    verdict = verify(target, list(PROMPT), Proposal((3, 4), "d", "m", distributions=(_even(3), _even(4))))
    assert (verdict.verify_len, verdict.accepted, len(verdict.tokens)) == (2, 0, 1)
    assert verdict.tokens[0] != 3


def test_drafts_without_distributions_are_not_used() -> None:
    target = verifier()
    target.open(opening("s", PROMPT, sampling=REJECTING), 0.0)
    assert verify(target, list(PROMPT), Proposal((3, 4), "d", "m")).verify_len == 0


def test_distributions_are_clipped_with_their_drafts() -> None:
    target = verifier(max_draft_tokens=2)
    target.open(opening("s", PROMPT, sampling=REJECTING), 0.0)
    ids = (1, 2, 3, 4)
    verdict = verify(target, list(PROMPT), Proposal(ids, "d", "m", distributions=tuple(_even(token) for token in ids)))
    assert verdict.verify_len == 2


def test_relaxed_acceptance_is_reported_only_if_it_changed_a_token() -> None:
    plain = SamplingParams(seed=3, max_tokens=1 + 3)
    own, _ = generate(plain, None, 0)
    relaxed = replace(plain, relaxed_acceptance=1e-6)
    for draft in range(VOCAB - 1):
        target = verifier()
        target.open(opening("s", PROMPT, sampling=relaxed), 0.0)
        verdict = verify(target, list(PROMPT), Proposal((draft,), "d", "m"))
        assert verdict.tokens[0] == draft
        assert verdict.lossy == (draft != own[0])
    target = verifier()
    target.open(opening("s", PROMPT, sampling=plain), 0.0)
    assert not verify(target, list(PROMPT), Proposal((own[0], own[1]), "d", "m")).lossy
