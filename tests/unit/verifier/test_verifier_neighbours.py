"""Failing sessions leave the other sessions of their steps bitwise unchanged, in every mode."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from paceline.engine import isolation
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files
from paceline.engine.interface import StepPlan
from paceline.text.codec import TextCodec
from paceline.types.messages import (
    Fence,
    PrefixDigest,
    Proposal,
    Resync,
    ResyncReason,
    SparseDistribution,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.types.params import SamplingParams, VerificationMode
from paceline.verifier.sessions import VerifierLimits
from paceline.verifier.verifier import Verifier
from torch import Tensor

from tests.unit.draft.draft_kit import opening

VOCAB, PROMPT_LEN, ROUNDS = 150, 20, 3
CODEC = TextCodec(fake_tokenizer_files())
REJECTION = VerificationMode.REJECTION
MODES = {
    "greedy": SamplingParams(temperature=0.0),
    "sampled": SamplingParams(seed=5, top_p=0.9),
    "shaped": SamplingParams(seed=5, repetition_penalty=1.4, bad_words=((3,),), logprobs=2, prompt_logprobs=1),
    "rejection": SamplingParams(seed=5, verification_mode=REJECTION),
    "relaxed": SamplingParams(seed=5, relaxed_acceptance=0.1),
}
certain = SparseDistribution((7,), (1.0,))
# What a verifier is sent by nobody who keeps to the wire, and what it might be.
DISTRIBUTIONS = {
    "nan": SparseDistribution((7, 8), (math.nan, 0.5)),
    "negative": SparseDistribution((7, 8), (-1.0, 2.0)),
    "all zero": SparseDistribution((7, 8), (0.0, 0.0)),
    "infinite": SparseDistribution((7, 8), (math.inf, 0.5)),
    "sums to 9": SparseDistribution((7, 8), (8.0, 1.0)),
    "the same token twice": SparseDistribution((7, 7), (0.5, 0.5)),
    "of other tokens": SparseDistribution((8, 9), (0.5, 0.5)),
    "unknown tokens": SparseDistribution((7, 2**32 - 1), (0.5, 0.5)),
}


def _raises(rows: Tensor) -> Tensor:
    raise IndexError("a bad index")


LOGITS: dict[str, Callable[[Tensor], Tensor]] = {
    "one is NaN": lambda rows: rows.index_fill(1, torch.tensor([130]), math.nan),
    "one is infinite": lambda rows: rows.index_fill(1, torch.tensor([130]), math.inf),
    "nothing is left": lambda rows: torch.full_like(rows, -math.inf),
    "the pass raises": _raises,
}


class Poisoned(FakeEngine):
    """Its logits are made wrong for some sessions."""

    def __init__(self, wrong: Mapping[str, Callable[[Tensor], Tensor]]) -> None:
        super().__init__(FakeOptions(vocab_size=VOCAB, order=1, spread=1.5, eos=0), sleep=None)
        self._wrong = wrong

    def forward(self, plan: StepPlan) -> Tensor:
        logits, at = super().forward(plan), 0
        for piece in plan.slices:
            end = at + len(piece.logit_rows)
            if piece.session_id in self._wrong:
                logits[at:end] = self._wrong[piece.session_id](logits[at:end])
            at = end
        return logits


@dataclass(frozen=True)
class Asker:
    """A session: its mode, and what is wrong with it."""

    mode: str
    logits: str = ""
    drafts: str = ""  # one of DISTRIBUTIONS, for its first draft

    @property
    def good(self) -> bool:
        return not (self.logits or self.drafts)

    def proposal(self, tokens: list[int]) -> Proposal:
        """A right draft now and then, and one the target does not have."""
        ids = (7, (tokens[-1] + 1) % VOCAB, VOCAB + 5)
        if not MODES[self.mode].rejects:
            return Proposal(ids)
        first = DISTRIBUTIONS[self.drafts] if self.drafts else certain
        return Proposal(ids, distributions=(first, *(SparseDistribution((token,), (1.0,)) for token in ids[1:])))


def answers(askers: Mapping[str, Asker], step_tokens: int = 4096) -> dict[str, list[Verdict | Resync]]:
    """What all sessions get in some rounds that they share; one that fails gets no more."""
    engine = Poisoned({name: LOGITS[asker.logits] for name, asker in askers.items() if asker.logits})
    limits = VerifierLimits(step_tokens=step_tokens)
    verifier = Verifier(engine, engine.info, limits=limits, incarnation="v", detokenizer=CODEC.detokenizer)
    texts = {name: [(ord(name) + 7 * place) % VOCAB for place in range(PROMPT_LEN)] for name in askers}
    for name, asker in askers.items():
        sampling = replace(MODES[asker.mode], max_tokens=32)
        verifier.open(opening(name, texts[name], sampling=sampling, tenant=name), 0.0)
    out: dict[str, list[Verdict | Resync]] = {name: [] for name in askers}
    for round_id in range(1, ROUNDS + 1):
        found: list[VerifyResult] = []
        for name, tokens in texts.items():
            fence = Fence(name, "v", 1, round_id, len(tokens), PrefixDigest(tokens).value)
            answer = verifier.submit("r", VerifyTask(fence, askers[name].proposal(tokens)), 0.0)
            found += [answer] if answer else []
        while (plan := verifier.plan(0.0)) is not None:
            served = verifier.complete(plan, isolation.step(engine, plan), 0.0)
            verifier.check_integrity()
            found += [each.result for each in served if each.result]
        assert len(found) == len(texts)
        for result in found:
            name, outcome = result.fence.session_id, result.outcome
            out[name].append(outcome)
            if isinstance(outcome, Resync):
                assert outcome.reason is ResyncReason.FAILED, outcome
                assert outcome.cause is not None
                del texts[name]
            else:
                texts[name] += outcome.tokens
    return out


good = st.builds(Asker, st.sampled_from(sorted(MODES)))
bad = st.builds(Asker, st.sampled_from(sorted(MODES)), st.sampled_from(sorted(LOGITS))) | st.builds(
    Asker, st.just("rejection"), st.just(""), st.sampled_from(sorted(DISTRIBUTIONS))
)


def split(askers: list[Asker]) -> tuple[dict[str, Asker], dict[str, Asker]]:
    """All of them by name, and those with whom nothing is wrong."""
    named = {chr(ord("a") + place): each for place, each in enumerate(askers)}
    return named, {name: asker for name, asker in named.items() if asker.good}


@settings(max_examples=100)
@given(st.lists(good | bad, min_size=1, max_size=7))
@example([Asker(mode, wrong) for mode in MODES for wrong in ("", *LOGITS)])
@example([Asker("rejection", drafts=wrong) for wrong in ("", *DISTRIBUTIONS)])
def test_failing_sessions_do_not_affect_others(askers: list[Asker]) -> None:
    named, alone = split(askers)
    together = answers(named)
    assert {name: together[name] for name in alone} == answers(alone)
    for name, asker in named.items():
        assert not asker.logits or isinstance(together[name][0], Resync), name


@settings(max_examples=30)
@given(st.lists(good | bad, min_size=2, max_size=7), st.sampled_from([9, 16, 40]))
@example([*[Asker("greedy")] * 3, Asker("greedy", "nothing is left"), Asker("relaxed")], 9)
def test_failing_sessions_do_not_affect_others_with_chunked_prefill(askers: list[Asker], step_tokens: int) -> None:
    """Rounds get fewer rows then, and may commit fewer tokens, but the same ones. In rejection mode, and with relaxed
    acceptance, it is another text, for drafts were left out that could have been accepted."""
    named, alone = split([each for each in askers if each.mode != "rejection"])
    together, apart = answers(named, step_tokens), answers(alone, step_tokens)
    for name in alone:
        texts = [
            [token for verdict in each[name] if isinstance(verdict, Verdict) for token in verdict.tokens]
            for each in (together, apart)
        ]
        same = all(one == other for one, other in zip(*texts, strict=False))
        assert same or alone[name].mode == "relaxed", name
        assert len(together[name]) == ROUNDS
