"""A draft model with another tokenizer keeps one chain of the target's tokens ahead of the text."""

import random
from dataclasses import replace

import pytest
from paceline.common.types.params import Grammar, GrammarKind
from paceline.drafters.choice import ChoiceDrafter
from paceline.drafters.lookups.prediction import PredictionDrafter
from paceline.drafters.translation.drafter import TranslatingDrafter
from paceline.drafters.translation.translator import Translator
from paceline.engine.fake.engine import FakeOptions
from paceline.speculation.draft_buffer import DraftBuffer
from paceline.speculation.tree_timing import TreeSchedule

from tests.support.agreement import agree
from tests.support.packed_drafts import replace_tree
from tests.unit.draft.draft_kit import RecordingEngine
from tests.unit.draft.tree_kit import Trees, paths_of
from tests.unit.drafters.translation.kit import KINDS, propose, random_text, reciting, tokenizer_files
from tests.unit.drafters.translation.test_translating_drafter import CODE, GREEDY, TARGET_FILES, opened, word_drafter

TEXT = random_text(random.Random(0), 120).encode()


@pytest.fixture(scope="module")
def translator():
    return Translator(tokenizer_files("gpt2", corpus=CODE), TARGET_FILES)


def following(drafter, /, tokens, *args, **fields):
    trees = Trees(drafter)
    state = opened(drafter, tokens, *args, **fields)
    trees.request(state)
    return trees, state


@pytest.mark.parametrize("kind", KINDS)
def test_a_chain_outlasts_the_round_in_flight_and_computes_the_text_about_once(kind):
    translator = Translator(tokenizer_files(kind), tokenizer_files("llama3", 100))
    engine = reciting(translator.draft, TEXT)
    tokens = translator.target.encode(TEXT)
    trees, state = following(TranslatingDrafter(engine, translator), tokens[:4])
    buffer = DraftBuffer(max_drafts=4, vocab_size=len(translator.target.pieces))
    num_rounds = 0
    while rest := tokens[len(state.tokens) :]:
        drafts = buffer.chain(state.tokens, limit=len(rest) - 1).drafts
        replace_tree(buffer, 1, trees.grow()["s"])
        state.tokens += agree(drafts, rest[: len(drafts) + 1]).tokens
        num_rounds += 1
    assert len(tokens) / num_rounds > 3.5
    assert engine.rows < 1.5 * len(translator.draft.encode(TEXT))
    engine.check_integrity()


@pytest.mark.parametrize("kv_tokens", [512, 4096])
def test_refuted_chains_start_again_also_between_proposals_and_evictions(translator, kv_tokens):
    options = FakeOptions(vocab_size=len(translator.draft.pieces), order=8)
    engine = RecordingEngine(options, kv_tokens=kv_tokens)
    trees = Trees(TranslatingDrafter(engine, translator))
    reference = TranslatingDrafter(RecordingEngine(options), translator)
    states = [opened(trees.drafter, translator.target.encode(b"def"), session_id=name) for name in "abc"]
    rng = random.Random(0)
    num_chains = 0
    for _ in range(12):
        for state in states:
            state.tokens += translator.target.encode(rng.choice([b" if x", b" return x"]))
            trees.request(state)
        propose(trees.drafter, rng.choice(states), 2)
        for state in states:
            tree = trees.grow()[state.session_id]
            assert tree.position == len(state.tokens)
            for path in paths_of(tree):
                expected = propose(reference, opened(reference, state.tokens), len(path) + 1).tokens
                assert translator.target.spell(expected).startswith(translator.target.spell(path))
                num_chains += 1
        engine.check_integrity()
    assert num_chains > 8
    for state in states:
        trees.close(state)
    assert engine.num_used_kv_tokens == 0


def test_a_deferred_prefill_runs_in_chunks_while_lookups_draft(translator):
    engine = reciting(translator.draft, TEXT)
    tokens = translator.target.encode(TEXT)
    auto = ChoiceDrafter(TranslatingDrafter(engine, translator, step_tokens=16), PredictionDrafter())
    trees, _ = following(auto, tokens[:-20], drafter="auto", defer_prefill=True, prediction=tuple(tokens[-20:]))
    assert [paths.drafter for paths in trees.grow(3)["s"].proposers] == ["prediction"]
    assert 0 < engine.rows <= 3 * 16
    tree = trees.grow()["s"]
    assert [paths.drafter for paths in tree.proposers] == ["model", "prediction"]
    assert paths_of(tree)[0][:4] == tuple(tokens[-20:-16])


def test_a_growing_chain_leaves_when_it_is_due(translator):
    drafter = TranslatingDrafter(reciting(translator.draft, TEXT), translator)
    trees, _ = following(drafter, translator.target.encode(TEXT)[:4], defer_prefill=True)
    request = replace(trees.requests["s"], schedule=TreeSchedule(5.0, 1.0))
    for now, is_sent in ((0.0, False), (5.1, True), (5.2, False)):
        assert bool(list(drafter.draft_ahead([request], lambda now=now: now, lambda: True).trees)) == is_sent
        assert drafter.ahead_pending


def test_a_chain_obeys_the_grammar_the_output_limit_and_guardrails(translator):
    target = translator.target
    sampling = replace(GREEDY, max_tokens=4, grammar=Grammar(GrammarKind.REGEX, "( return| end)+"))
    trees, state = following(word_drafter(translator), target.encode(b"def"), sampling)
    assert paths_of(trees.grow()["s"]) == [(target.ids[b" return"],) * 3]
    state.tokens.append(target.ids[b" end"])
    assert paths_of(trees.grow()["s"]) == [(target.ids[b" return"],) * 2]
    trees.request(state, proposer_limits=((trees.drafter.model_id, 0),))
    assert not paths_of(trees.grow()["s"])
