"""Failing sessions leave the other sessions of their steps bitwise unchanged, in every mode."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from paceline.common.types.messages import (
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
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.engine import isolation
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files
from paceline.engine.interface import StepPlan
from paceline.text.codec import TextCodec
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits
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
    """An engine that corrupts the logits of some sessions."""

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
class Case:
    """A session's verification mode and injected fault."""

    mode: str
    logits: str = ""
    drafts: str = ""  # one of DISTRIBUTIONS, for its first draft

    @property
    def good(self) -> bool:
        return not (self.logits or self.drafts)

    def proposal(self, tokens: list[int]) -> Proposal:
        """Propose a correct draft now and then, and a token outside the target's vocabulary."""
        ids = (7, (tokens[-1] + 1) % VOCAB, VOCAB + 5)
        if not MODES[self.mode].rejects:
            return Proposal(ids)
        first = DISTRIBUTIONS[self.drafts] if self.drafts else certain
        return Proposal(ids, distributions=(first, *(SparseDistribution((token,), (1.0,)) for token in ids[1:])))


def run_rounds(cases: Mapping[str, Case], step_tokens: int = 4096) -> dict[str, list[Verdict | Resync]]:
    """Run all sessions through shared rounds and return their results. A failed session gets no more rounds."""
    engine = Poisoned({name: LOGITS[case.logits] for name, case in cases.items() if case.logits})
    limits = VerifierLimits(step_tokens=step_tokens)
    verifier = NativeVerifier(engine, engine.info, limits=limits, incarnation="v", detokenizer=CODEC.detokenizer)
    texts = {name: [(ord(name) + 7 * position) % VOCAB for position in range(PROMPT_LEN)] for name in cases}
    for name, case in cases.items():
        sampling = replace(MODES[case.mode], max_tokens=32)
        verifier.open(opening(name, texts[name], sampling=sampling, tenant=name), 0.0)
    out: dict[str, list[Verdict | Resync]] = {name: [] for name in cases}
    for round_id in range(1, ROUNDS + 1):
        found: list[VerifyResult] = []
        for name, tokens in texts.items():
            fence = Fence(name, "v", 1, round_id, len(tokens), PrefixDigest(tokens).value)
            immediate = verifier.submit("r", VerifyTask(fence, cases[name].proposal(tokens)), 0.0)
            found += [immediate] if immediate else []
        while (plan := verifier.plan(0.0)) is not None:
            served = verifier.complete(plan, isolation.step(engine, plan), 0.0)
            verifier.check_integrity()
            found += served.results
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


good = st.builds(Case, st.sampled_from(sorted(MODES)))
bad = st.builds(Case, st.sampled_from(sorted(MODES)), st.sampled_from(sorted(LOGITS))) | st.builds(
    Case, st.just("rejection"), st.just(""), st.sampled_from(sorted(DISTRIBUTIONS))
)


def split(cases: list[Case]) -> tuple[dict[str, Case], dict[str, Case]]:
    """Return all sessions by name, and those without a fault."""
    named = {chr(ord("a") + position): entry for position, entry in enumerate(cases)}
    return named, {name: case for name, case in named.items() if case.good}


@settings(max_examples=100)
@given(st.lists(good | bad, min_size=1, max_size=7))
@example([Case(mode, wrong) for mode in MODES for wrong in ("", *LOGITS)])
@example([Case("rejection", drafts=wrong) for wrong in ("", *DISTRIBUTIONS)])
def test_failing_sessions_do_not_affect_others(cases: list[Case]) -> None:
    named, alone = split(cases)
    together = run_rounds(named)
    assert {name: together[name] for name in alone} == run_rounds(alone)
    for name, case in named.items():
        assert not case.logits or isinstance(together[name][0], Resync), name


@settings(max_examples=30)
@given(st.lists(good | bad, min_size=2, max_size=7), st.sampled_from([9, 16, 40]))
@example([*[Case("greedy")] * 3, Case("greedy", "nothing is left"), Case("relaxed")], 9)
def test_failing_sessions_do_not_affect_others_with_chunked_prefill(cases: list[Case], step_tokens: int) -> None:
    """Rounds get fewer rows and may commit fewer tokens, but the same ones.

    In rejection mode and with relaxed acceptance the text differs, because drafts that could have been accepted are
    left out.
    """
    named, alone = split([entry for entry in cases if entry.mode != "rejection"])
    together, apart = run_rounds(named, step_tokens), run_rounds(alone, step_tokens)
    for name in alone:
        texts = [
            [token for verdict in entry[name] if isinstance(verdict, Verdict) for token in verdict.tokens]
            for entry in (together, apart)
        ]
        same = all(one == other for one, other in zip(*texts, strict=False))
        assert same or alone[name].mode == "relaxed", name
        assert len(together[name]) == ROUNDS
