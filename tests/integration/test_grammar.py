"""Speculation does not change grammar-constrained output, compared with plain decoding of the same model."""

import json
import re
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import Any

import pytest
import torch
from paceline.common.types.messages import (
    Fence,
    Finish,
    FinishReason,
    PrefixDigest,
    Proposal,
    SessionOpen,
    Verdict,
    VerifyTask,
)
from paceline.common.types.params import Grammar, GrammarKind, SamplingParams, VerificationMode
from paceline.drafters.interface import Drafter, DraftRequest, DraftSession
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.model import ModelDrafter
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files
from paceline.engine.fake.tokenizer import VOCAB_SIZE
from paceline.engine.grammar import GrammarLimits, Grammars, make_grammars
from paceline.engine.sampling.sampler import Row, sample
from paceline.text.codec import TOKENIZER_FILE

from tests.integration.generation_kit import GenerationRun
from tests.unit.draft.draft_kit import RecordingEngine

TARGET = FakeOptions(seed=4, order=2, spread=2.0, eos=0.2)
EOS = TARGET.eos_token_id
PROMPT = tuple(b'say it as {"rider": "ada", "places": [1, 2, 3]}, say it again: ')
LENGTH = 60
DRAFTERS = ("off", "ngram", "model", "free model")

SCHEMA = {
    "type": "object",
    "properties": {
        "rider": {"enum": ["ada", "adam", "grace"]},
        "places": {"type": "array", "items": {"type": "integer", "maximum": 9999, "minimum": 0}, "maxItems": 3},
        "note": {"type": "string", "maxLength": 12},
    },
    "required": ["rider", "places"],
    "additionalProperties": False,
    "x-guidance": {"whitespace_flexible": False},
}
LARK = """
start: sentence (" " sentence)*
sentence: who " " does ("." | "!")
who: "the rider" | "the runner" | "a" /[a-z]{1,4}/
does: "rides" | "runs" | "rests at " NUMBER
NUMBER: /[0-9]{1,2}/
"""
GRAMMARS = {
    "schema": Grammar(GrammarKind.JSON_SCHEMA, json.dumps(SCHEMA)),
    "regex": Grammar(GrammarKind.REGEX, r"([a-z]{3,8}, ){2,6}[a-z]{3,8}( and so on)?\."),
    "lark": Grammar(GrammarKind.LARK, LARK),
}
OPTIONS: dict[str, dict[str, Any]] = {
    "greedy": {"temperature": 0.0},
    "sampled": {"temperature": 0.9, "seed": 5},
    "cut": {"temperature": 1.2, "top_k": 5, "top_p": 0.9, "seed": 6, "repetition_penalty": 1.2},
    "min_tokens": {"temperature": 1.0, "min_tokens": 25, "seed": 7},
    "stop": {"temperature": 1.0, "stop": ("e ", "ri", '", "'), "seed": 8},
    "short": {"temperature": 1.0, "max_tokens": 9},
}


@cache
def grammars() -> Grammars:
    return make_grammars(fake_tokenizer_files(), eos=[EOS], vocab_size=TARGET.vocab_size)


def make_params(grammar: str, options: str) -> SamplingParams:
    chosen: dict[str, Any] = {"max_tokens": LENGTH, "grammar": GRAMMARS[grammar]}
    return SamplingParams(**(chosen | OPTIONS[options]))


@cache
def reference_output(grammar: str, options: str) -> tuple[tuple[int, ...], bool]:
    """Decode without speculation, rebuilding the grammar state for every token.

    Returns the output and whether it reached a dead end, where no token is allowed.
    """
    params, engine, output = make_params(grammar, options), FakeEngine(TARGET, sleep=None), list[int]()
    assert params.grammar is not None
    while len(output) < params.max_tokens:
        mask = grammars().state(params.grammar, output).allowed(())
        assert mask is not None
        logits = engine.next_logits([*PROMPT, *output]).masked_fill(~mask, -torch.inf)
        if len(output) < params.min_tokens:
            logits[EOS] = -torch.inf
        if not logits.isfinite().any():
            return tuple(output), True
        if params.repetition_penalty != 1:
            seen = list({*PROMPT, *output})
            picked = logits[seen]
            penalty = params.repetition_penalty
            logits[seen] = torch.where(picked > 0, picked / penalty, picked * penalty)
        output.append(int(sample(logits[None], [Row(params, len(output))])[0]))
        text = bytes(output[:-1] if output[-1] == EOS else output).decode(errors="replace")
        if output[-1] == EOS or any(stop in text for stop in params.stop):
            break
    return tuple(output), False


def make_run(params: SamplingParams, drafter: Drafter | None, k: int, **options: Any) -> GenerationRun:
    opening = SessionOpen("s", 1, "r", PROMPT, len(PROMPT), params)
    return GenerationRun(TARGET, opening, drafter, k, grammars=grammars(), **options)


def make_drafter(name: str) -> Drafter | None:
    """``free model`` ignores the grammar, so some of its proposals are truncated."""
    draft_options = replace(TARGET, quality=0.7)
    make: dict[str, Callable[[], Drafter | None]] = {
        "off": lambda: None,
        "ngram": lambda: NgramDrafter(1, 3),
        "model": lambda: ModelDrafter(FakeEngine(draft_options, sleep=None), grammars=grammars()),
        "free model": lambda: ModelDrafter(FakeEngine(draft_options, sleep=None)),
    }
    return make[name]()


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("grammar", GRAMMARS)
def test_output_is_independent_of_drafter_and_draft_length(grammar: str, options: str) -> None:
    expected, dead_end = reference_output(grammar, options)
    for drafter in DRAFTERS:
        for k in (1, 4, 8) if drafter != "off" else (0,):
            run = make_run(make_params(grammar, options), make_drafter(drafter), k, step_tokens=5 if k == 8 else 64)
            assert run.generate() == expected, (drafter, k)
            assert run.dead_end == dead_end, (drafter, k)


@pytest.mark.parametrize("drafter", ["off", "ngram", "model"])
@pytest.mark.parametrize("grammar", GRAMMARS)
def test_failover_does_not_change_the_output(grammar: str, drafter: str) -> None:
    expected, _ = reference_output(grammar, "sampled")
    for fail_over_after in range(1, len(expected), 9):
        run = make_run(make_params(grammar, "sampled"), make_drafter(drafter), 4)
        assert run.generate(fail_over_after=fail_over_after) == expected, fail_over_after


@pytest.mark.parametrize("options", ["greedy", "sampled", "cut"])
def test_output_matches_the_grammar(options: str) -> None:
    tokens, _ = reference_output("schema", options)
    value = json.loads(bytes(tokens[:-1]))
    assert tokens[-1] == EOS
    assert set(value) <= {"rider", "places", "note"}
    assert value["rider"] in ("ada", "adam", "grace")
    tokens, _ = reference_output("regex", options)
    assert re.fullmatch(GRAMMARS["regex"].source, bytes(tokens[:-1]).decode())


@pytest.mark.parametrize("drafter", ["ngram", "model", "free model"])
def test_rejection_mode_output_matches_the_grammar(drafter: str) -> None:
    """Rejection mode does not truncate proposals. It rejects forbidden drafts and samples an allowed token."""
    accepted = 0
    for seed in range(8):
        params = replace(make_params("regex", "sampled"), seed=seed, verification_mode=VerificationMode.REJECTION)
        run = make_run(params, make_drafter(drafter), 4)
        tokens = run.generate()
        assert tokens[-1] == EOS
        assert re.fullmatch(GRAMMARS["regex"].source, bytes(tokens[:-1]).decode())
        accepted += run.accepted
    assert accepted > 0


def test_max_tokens_ends_the_output_inside_the_grammar() -> None:
    run = make_run(make_params("schema", "short"), make_drafter("model"), 8)
    assert len(run.generate()) == 9
    assert run.finish == Finish(FinishReason.LENGTH)
    full, _ = reference_output("schema", "sampled")
    assert grammars().state(GRAMMARS["schema"], run.output).num_valid_tokens(full[9:]) <= len(full) - 9


def test_min_tokens_beyond_the_longest_match_is_a_dead_end() -> None:
    params = SamplingParams(max_tokens=20, min_tokens=10, grammar=Grammar(GrammarKind.REGEX, "abc"))
    run = make_run(params, make_drafter("model"), 4)
    assert run.generate() == tuple(b"abc")
    assert run.dead_end


def test_a_grammar_aware_drafter_has_more_accepted_tokens_per_round() -> None:
    rates = {}
    for name in ("model", "free model"):
        runs = [
            make_run(replace(make_params("schema", "sampled"), seed=seed), make_drafter(name), 4) for seed in range(6)
        ]
        for run in runs:
            run.generate()
        rates[name] = sum(run.accepted - run.forced for run in runs) / sum(run.rounds for run in runs)
    assert rates["model"] > 1.5 * rates["free model"], rates


def test_forced_tokens_are_drafted_without_running_the_model() -> None:
    engine = RecordingEngine(TARGET)
    drafter = ModelDrafter(engine, grammars=grammars())
    params = SamplingParams(grammar=Grammar(GrammarKind.REGEX, "place: (first|second) of all"), temperature=0)
    drafter.open(DraftSession.opened(SessionOpen("s", 1, "r", PROMPT, len(PROMPT), params), ""))
    (proposal,) = drafter.propose([DraftRequest("s", len(PROMPT), 16)])
    assert re.fullmatch("place: (first of |second of)", bytes(proposal.tokens).decode())
    assert len(engine.plans) == 1, "the model should run only for the one unforced token"
    run = make_run(params, make_drafter("model"), 20)
    run.generate()
    assert run.accepted >= len(run.output) - run.rounds


@pytest.mark.parametrize("mode", VerificationMode)
def test_a_verifier_without_drafts_proposes_the_forced_tokens_itself(mode: VerificationMode) -> None:
    """Forced tokens take few rounds and are attributed to the grammar. A drafter's proposal takes precedence."""
    regex = Grammar(GrammarKind.REGEX, "place: (first|second) of all the riders")
    params = SamplingParams(max_tokens=LENGTH, grammar=regex, temperature=1, seed=3, verification_mode=mode)
    run = make_run(params, None, 0)
    text = bytes(run.generate()[:-1]).decode()
    assert re.fullmatch(regex.source, text)
    assert run.rounds <= 5
    assert run.accepted == run.forced >= len(text) - run.rounds
    if mode is VerificationMode.AGREEMENT:
        drafted = make_run(params, make_drafter("model"), 4)
        assert bytes(drafted.generate()[:-1]).decode() == text
        assert drafted.forced < drafted.accepted


@pytest.mark.parametrize("mode", VerificationMode)
def test_the_grammar_complexity_limit_ends_the_output_at_the_same_token_for_every_drafter(
    mode: VerificationMode,
) -> None:
    limited = Grammars(
        fake_tokenizer_files()[TOKENIZER_FILE], eos=[EOS], vocab_size=VOCAB_SIZE, limits=GrammarLimits(items=60)
    )
    ambiguous = Grammar(GrammarKind.LARK, 'start: e\ne: e e | e e e | "a" | "b"')
    params = SamplingParams(
        max_tokens=LENGTH, min_tokens=LENGTH, grammar=ambiguous, temperature=0.0, verification_mode=mode
    )
    outputs = []
    for drafter in DRAFTERS:
        opening = SessionOpen("s", 1, "r", PROMPT, len(PROMPT), params)
        run = GenerationRun(TARGET, opening, make_drafter(drafter), 4, grammars=limited)
        outputs.append(run.generate())
        assert run.dead_end, drafter
    assert 3 < len(outputs[0]) < LENGTH
    assert set(outputs) == {outputs[0]}


def test_drafts_that_violate_the_grammar_are_truncated_before_verification() -> None:
    run = make_run(SamplingParams(max_tokens=9, grammar=Grammar(GrammarKind.REGEX, "abc+d")), None, 0, step_tokens=256)
    fence = Fence("s", "i", run.opening.lease_epoch, 1, len(PROMPT), PrefixDigest(PROMPT).value)
    run.verifier.submit("r", VerifyTask(fence, Proposal(tuple(b"abxcd"))), 0.0)
    plan = run.verifier.plan(0.0)
    assert plan is not None
    assert plan.slices[0].tokens[-2:] == tuple(b"ab")
    outcome = run.verifier.complete(plan, run.engine.step(plan), 0.0).results[0]
    assert outcome is not None
    assert isinstance(outcome.outcome, Verdict)
    assert (outcome.outcome.tokens, outcome.outcome.verify_len) == (tuple(b"abc"), 2)
