"""The auto drafter, which chooses between a lookup and a draft model."""

import random
from collections.abc import Sequence
from dataclasses import replace

import pytest
from paceline.common.types.messages import Proposal
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.drafters.choice import ChoiceDrafter, FeatureChoiceDrafter, create_auto_drafter
from paceline.drafters.interface import DraftRequest, DraftSession, FeatureDrafter, Features, Guess, SharedDrafter
from paceline.drafters.lookups.drafter import ContinuationDrafter, NgramDrafter
from paceline.drafters.lookups.history import CompletionHistory
from paceline.speculation.guesses import better
from paceline.speculation.length import LengthPolicy
from paceline.speculation.pricing import Prices

from tests.unit.draft.draft_kit import agreeing, opening

TOKEN_S, ROW_S, COST_S = 0.01, 0.0003, 0.003


class Oracle:
    """A draft model that knows the text, gets each token right with some probability, and has a fixed cost."""

    name, model_id, needs_features = "oracle", "oracle-model", False

    def __init__(self, text: Sequence[int], chance: float, cost_s: float = COST_S) -> None:
        self.text, self.chance, self.cost_s = list(text), chance, cost_s
        self.policy, self.lengths = LengthPolicy(), {}
        self.rng = random.Random(1)
        self.asked: list[DraftRequest] = []
        self.open_sessions: set[str] = set()

    def open(self, session: DraftSession) -> None:
        self.open_sessions.add(session.session_id)
        self.lengths[session.session_id] = self.policy.new_session(session)

    def close(self, session_id: str) -> None:
        self.open_sessions.discard(session_id)

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        assert all(ask.session_id in self.open_sessions for ask in requests)
        return [self._propose(ask, self.cost_s / len(requests)) for ask in requests]

    def _propose(self, ask: DraftRequest, cost_s: float) -> Proposal:
        length, tokens = self.lengths[ask.session_id], []
        length.begin(ask)
        if length.worth_starting(ask.max_tokens, round_s=cost_s):
            self.asked.append(ask)
            tokens = self._drafts(ask)
        for token in tokens:
            length.add(token, None)
        return length.trim(Proposal(tuple(tokens), self.name, self.model_id))

    def _drafts(self, ask: DraftRequest) -> list[int]:
        truth = self.text[ask.base_len : ask.base_len + ask.max_tokens]
        return [token if self.rng.random() < self.chance else token + 1000 for token in truth]


class FeatureOracle(Oracle):
    """An Oracle that needs context features."""

    needs_features = True
    projector = "projector"
    feature_width = 4

    def feed(self, features: Sequence[Features]) -> None:
        self.fed = list(features)

    def take_evicted(self) -> frozenset[str]:
        return frozenset({"x"})


class Written:
    """Generates a known text round by round from a drafter's proposals."""

    def __init__(self, drafter: ChoiceDrafter, text: Sequence[int], name: str = "auto", prompt_len: int = 8) -> None:
        self.drafter, self.text = drafter, list(text)
        start = opening(tokens=self.text[:prompt_len], sampling=SamplingParams(max_tokens=100_000), drafter=name)
        self.session = DraftSession.opened(start, name)
        drafter.open(self.session)
        self.proposals: list[Proposal] = []
        self.accepted: list[int] = []

    def run(self, until: int, k: int = 6) -> Written:
        tokens = self.session.tokens
        while len(tokens) < until:
            (proposal,) = self.drafter.propose([DraftRequest("s", len(tokens), k, prices=Prices(TOKEN_S, (ROW_S,)))])
            accepted = agreeing(proposal.tokens, self.text, len(tokens), len(self.text))
            tokens.extend(self.text[len(tokens) : len(tokens) + accepted + 1])
            self.proposals.append(proposal)
            self.accepted.append(accepted)
        return self

    @property
    def tau(self) -> float:
        return 1 + sum(self.accepted) / len(self.accepted)

    def share(self, drafter: str, since: int = 0) -> float:
        chosen = [proposal.drafter for proposal in self.proposals[since:] if proposal.tokens]
        return chosen.count(drafter) / max(1, len(chosen))


def random_text(length: int, seed: int = 0) -> list[int]:
    rng = random.Random(seed)
    return [rng.randrange(50) for _ in range(length)]


def made(model: Oracle) -> ChoiceDrafter:
    return create_auto_drafter(model, NgramDrafter())


def test_repetitive_text_uses_the_lookup_and_skips_the_model() -> None:
    text = random_text(20) * 40
    model = Oracle(text, 0.6)
    written = Written(made(model), text).run(700)
    assert written.share("ngram", since=40) == 1
    assert len(model.asked) < 30
    assert written.tau > 5


def test_an_earlier_completion_is_reused() -> None:
    rng = random.Random(5)
    text = [rng.randrange(10**4) for _ in range(300)]
    model = Oracle(text, 0.6)
    choice = create_auto_drafter(model, NgramDrafter(), ContinuationDrafter(CompletionHistory()))
    first = Written(choice, text).run(280)
    assert first.share("continuation") == 0
    choice.close("s")
    again = Written(choice, text).run(280)
    assert again.share("continuation") > 0.9
    assert again.tau > 6 > first.tau


def test_similar_answers_that_keep_failing_lose_to_the_model_and_repeats_keep_their_gain() -> None:
    rng = random.Random(7)
    template, phrases = random_text(40), [[rng.randrange(10**4) for _ in range(3)] for _ in range(4)]
    model = Oracle([], 0.8)
    choice = create_auto_drafter(model, NgramDrafter(history=CompletionHistory()))

    def answer(text: list[int]) -> Written:
        model.text = text
        written = Written(choice, text, prompt_len=len(template) + 1).run(len(text) - 8)
        choice.close("s")
        return written

    def new_text(question: int) -> list[int]:
        """Familiar phrases, each followed by something new."""
        parts = ([*phrase, *(rng.randrange(10**4, 10**6) for _ in range(3))] for phrase in rng.sample(phrases, 4))
        return [
            *template,
            question,
            *(token for part in parts for token in part),
            *range(10**6 + 20 * question, 10**6 + 20 * question + 20),
        ]

    texts = [new_text(question) for question in range(100, 130)]
    # Each question is asked twice. The repeats' successes must not hide the failures on new questions.
    answers = [(answer(text), answer(text)) for text in texts]
    assert sum(new.share("continuation") for new, _ in answers[5:]) / 25 < 0.05
    repeated = answers[-1][1]
    assert {proposal.drafter for proposal in repeated.proposals[:-1]} == {"continuation"}  # the last reaches its end
    assert set(repeated.accepted[:-1]) == {6}  # the longest draft allowed


def test_a_guess_that_the_model_contradicts_loses_its_confidence() -> None:
    request = DraftRequest("s", 1, 4, prices=Prices(TOKEN_S, (ROW_S,)))
    guessed = Proposal((1, 2, 3, 4), "continuation", "continuation", (0.6, 0.9, 0.9, 0.9))
    guess = Guess(guessed, *request.prices.best_prefix(guessed.confidence))
    agreeing_draft, other_draft = (Proposal((token,), "model", "m", (0.9,)) for token in (1, 9))
    assert better(request, other_draft, guess) == other_draft
    assert better(request, agreeing_draft, guess).confidence == (0.9,) * 4


def test_novel_text_uses_the_model() -> None:
    rng = random.Random(3)
    text = [rng.randrange(10**6) for _ in range(700)]
    model = Oracle(text, 0.8)
    written = Written(made(model), text).run(600)
    assert written.share("oracle") > 0.95
    assert written.tau > 2.5


def test_a_useless_model_runs_less_and_less() -> None:
    rng = random.Random(3)
    text = [rng.randrange(10**6) for _ in range(1500)]
    model = Oracle(text, 0.0)
    written = Written(made(model), text).run(1400)
    assert len(model.asked) < 50
    assert not any(written.accepted)
    assert sum(not proposal.tokens for proposal in written.proposals) > 1300


def mixture(length: int, seed: int) -> list[int]:
    """Return a mixture of new and repeated passages."""
    rng = random.Random(seed)
    text = [rng.randrange(5000) for _ in range(40)]
    while len(text) < length:
        if rng.random() < 0.5:
            start = rng.randrange(len(text) - 20)
            text += text[start : start + 20]
        else:
            text += [rng.randrange(5000) for _ in range(20)]
    return text


def test_both_together_beat_either_alone() -> None:
    text = mixture(1600, 5)
    lookup = Written(made(Oracle(text, 0.0, cost_s=1.0)), text).run(1500)
    alone = Written(made(Oracle(text, 0.55)), text, name="oracle").run(1500)
    model = Oracle(text, 0.55)
    both = Written(made(model), text).run(1500)
    assert {"ngram", "oracle"} == {proposal.drafter for proposal in both.proposals if proposal.tokens}
    rounds = [len(written.proposals) for written in (lookup, alone, both)]
    assert rounds[2] < 0.95 * rounds[0]
    assert rounds[2] < 0.95 * rounds[1]
    alone_s = rounds[1] * (TOKEN_S + COST_S)
    assert rounds[2] * TOKEN_S + len(model.asked) * COST_S < alone_s


def test_a_proposal_carries_its_drafter_and_confidence() -> None:
    text = mixture(800, 7)
    written = Written(made(Oracle(text, 0.5)), text).run(700)
    owners = {"ngram": "ngram", "oracle": "oracle-model"}
    for proposal in written.proposals:
        if proposal.tokens:
            assert proposal.proposer_model_id == owners[proposal.drafter]
            assert len(proposal.confidence) == len(proposal.tokens)
            assert all(0 < chance < 1 for chance in proposal.confidence)


def test_a_session_that_names_the_model_gets_the_model() -> None:
    text = random_text(20) * 20
    model = Oracle(text, 0.5)
    drafter = made(model)
    assert isinstance(drafter, SharedDrafter)
    assert drafter.extra_names == {"oracle": "oracle-model"}
    written = Written(drafter, text, name="oracle").run(300)
    assert written.share("oracle") == 1
    assert len(model.asked) == len(written.proposals)


def test_lookups_are_cut_where_rows_cost_more_than_they_bring() -> None:
    text = mixture(900, 9)
    model = Oracle(text, 0.0)
    drafter = made(model)
    Written(drafter, text).run(800)
    found = [p for p in Written(drafter, text).run(800, k=16).proposals if p.drafter == "ngram" and p.tokens]
    lengths = {len(proposal.tokens) for proposal in found}
    assert len(lengths) > 1
    for proposal in found:
        survival = 1.0
        for chance in proposal.confidence:
            survival *= chance
        assert survival > ROW_S / TOKEN_S


def test_distributions_are_cut_with_the_tokens() -> None:
    text = mixture(600, 2)
    rejecting = SamplingParams(temperature=1.0, max_tokens=10_000, verification_mode=VerificationMode.REJECTION)
    written = Written(made(Oracle(text, 0.0)), text)
    written.session.sampling = rejecting
    written.run(500)
    found = [proposal for proposal in written.proposals if proposal.tokens]
    assert any(len(proposal.distributions) == len(proposal.tokens) for proposal in found if proposal.drafter == "ngram")


def test_without_prices_the_longer_gain_wins() -> None:
    text = random_text(10) * 10
    model = Oracle(text, 0.1)
    drafter = made(model)
    written = Written(drafter, text).run(60)
    length = len(written.session.tokens)
    (proposal,) = drafter.propose([DraftRequest("s", length, 4)])
    assert proposal.drafter == "ngram"
    assert len(proposal.tokens) == 4


def test_a_fixed_k_always_gets_drafts() -> None:
    rng = random.Random(3)
    text = [rng.randrange(10**6) for _ in range(400)]
    drafter = made(Oracle(text, 0.0, cost_s=1.0))
    session = Written(drafter, text).session
    for length in range(len(session.tokens), 300):
        session.tokens[:] = text[:length]
        (proposal,) = drafter.propose([DraftRequest("s", length, 4)])
        assert len(proposal.tokens) == 4


def test_features_reach_the_model() -> None:
    model = FeatureOracle([1, 2, 3], 0.5)
    drafter = made(model)
    assert isinstance(drafter, FeatureChoiceDrafter)
    assert isinstance(drafter, FeatureDrafter)
    assert not isinstance(made(Oracle([1], 0.5)), FeatureDrafter)
    piece = Features("s", 0, 1, b"\0" * 8)
    drafter.feed([piece])
    assert model.fed == [piece]
    assert (drafter.projector, drafter.feature_width, drafter.needs_features) == ("projector", 4, True)
    assert drafter.take_evicted() == frozenset({"x"})


def test_closing_and_opening_again() -> None:
    text = random_text(20) * 10
    model = Oracle(text, 0.5)
    drafter = made(model)
    written = Written(drafter, text).run(100)
    again = replace(written.session, tokens=list(written.session.tokens))
    drafter.open(again)
    (proposal,) = drafter.propose([DraftRequest("s", len(again.tokens), 4, prices=Prices(TOKEN_S))])
    assert proposal.tokens
    drafter.close("s")
    drafter.close("s")
    assert model.open_sessions == set()


def test_sessions_share_the_cost_of_a_model_pass() -> None:
    rng = random.Random(4)
    text = [rng.randrange(10**6) for _ in range(400)]
    model = Oracle(text, 0.5, cost_s=0.02)  # twice a round: too much for one, little for sixteen
    drafter = made(model)
    Written(drafter, text).run(100)
    asked_alone = len(model.asked)
    names = [f"s{number}" for number in range(16)]
    for name in names:
        drafter.open(DraftSession.opened(opening(name, text[:100], sampling=SamplingParams(max_tokens=10_000)), "auto"))
    before = len(model.asked)
    for _ in range(3):
        drafter.propose([DraftRequest(name, 100, 4, prices=Prices(TOKEN_S, (ROW_S,))) for name in names])
    assert asked_alone < 60
    assert len(model.asked) - before >= 16


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        ({"oracle-model": 0}, ("ngram", 6)),
        ({"ngram": 0}, ("oracle-model", 6)),
        ({"oracle-model": 0, "ngram": 2}, ("ngram", 2)),
        ({"oracle-model": 3, "ngram": 0}, ("oracle-model", 3)),
    ],
)
def test_a_guardrail_limits_each_drafter_separately(limits, expected):
    text = [1, 2, 3, 4, 5, 6, 7, 8] * 8
    model = Oracle(text, chance=1.0)
    drafter = ChoiceDrafter(model, NgramDrafter())
    drafter.open(DraftSession.opened(opening(tokens=text[:40]), "auto"))
    (proposal,) = drafter.propose([DraftRequest("s", 40, 6, proposer_limits=tuple(limits.items()))])
    assert (proposal.proposer_model_id, len(proposal.tokens)) == expected
    assert bool(model.asked) == (expected[0] == "oracle-model")
