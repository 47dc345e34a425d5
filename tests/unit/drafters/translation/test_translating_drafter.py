"""A draft model with another tokenizer proposes the tokens that the target would write."""

import random
from dataclasses import replace
from itertools import product

import pytest
import torch
from paceline.common.types.params import Grammar, GrammarKind, SamplingParams, VerificationMode
from paceline.drafters.translation.drafter import TranslatingDrafter
from paceline.drafters.translation.translator import Translator
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.grammar import make_grammars
from paceline.engine.sampling.noise import Noise, target_exponentials
from paceline.engine.sampling.sampler import Row, sample
from paceline.speculation.pricing import Prices
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers

from tests.support.agreement import agree
from tests.unit.draft.draft_kit import session
from tests.unit.drafters.translation.kit import KINDS, ScriptedEngine, propose, random_text, reciting, tokenizer_files

GREEDY = SamplingParams(temperature=0.0, max_tokens=1000)
CODE = "def f(x):\n    if x:\n        return 12345\n\n    return x_id.\n\nThe end"
WORDS = {b" if": 0.0, b" return": -0.5, b" end": -1.0}
TARGET_FILES = tokenizer_files("llama3", 1, corpus=CODE)


@pytest.fixture(scope="module")
def translator():
    return Translator(tokenizer_files("gpt2", corpus=CODE), TARGET_FILES)


def opened(drafter, /, tokens, sampling=GREEDY, **fields):
    state = replace(session(tokens=list(tokens), sampling=sampling), **fields)
    drafter.open(state)
    return state


def word_drafter(translator):
    """Drafts ``WORDS`` whatever the text."""
    target, logits = translator.target, {translator.draft.ids[word]: logit for word, logit in WORDS.items()}
    grammars = make_grammars(TARGET_FILES, eos=target.eos, vocab_size=len(target.pieces))
    return TranslatingDrafter(ScriptedEngine(translator.draft, lambda _: logits), translator, grammars=grammars)


def decode(drafter, tokens, prompt_len):
    """Commit ``tokens`` in rounds of five drafts, and return the tokens per round."""
    state, rounds = opened(drafter, tokens[:prompt_len]), 0
    while rest := tokens[len(state.tokens) :]:
        drafts = propose(drafter, state, 5).tokens[: len(rest) - 1]
        state.tokens += agree(drafts, rest[: len(drafts) + 1]).tokens
        rounds += 1
    return (len(tokens) - prompt_len) / rounds


@pytest.mark.parametrize(("seed", "kinds"), list(enumerate(product(KINDS, KINDS))))
def test_a_model_that_knows_the_text_is_accepted_between_random_vocabularies(seed, kinds):
    translator = Translator(tokenizer_files(kinds[0], seed), tokenizer_files(kinds[1], seed + 100))
    text = random_text(random.Random(seed), 80).encode()
    engine = reciting(translator.draft, text)
    assert decode(TranslatingDrafter(engine, translator), translator.target.encode(text), 4) > 4.5
    assert engine.rows < 1.5 * len(translator.draft.encode(text))
    engine.check_integrity()


def test_a_round_may_start_inside_a_draft_token(translator):
    tokens = [*translator.target.encode(CODE.encode()), *translator.target.eos]
    drafter = TranslatingDrafter(reciting(translator.draft, CODE.encode(), strict=True), translator)
    for start in range(1, len(tokens)):
        assert list(propose(drafter, opened(drafter, tokens[:start]), 30).tokens) == tokens[start:], start


def test_a_short_context_holds_the_end_of_the_text(translator):
    text = random_text(random.Random(0), 200).encode()
    drafter = TranslatingDrafter(reciting(translator.draft, text, kv_tokens=128), translator)
    assert decode(drafter, translator.target.encode(text), 300) > 4.5


def test_a_window_bounds_the_prefill_and_follows_the_output(translator):
    text = random_text(random.Random(0), 300).encode()
    engine, tokens = reciting(translator.draft, text), translator.target.encode(text)
    drafter = TranslatingDrafter(engine, translator, window_tokens=64)
    assert propose(drafter, opened(drafter, tokens[:-10]), 3).tokens[0] == tokens[-10]
    assert engine.rows < 80
    assert decode(drafter, tokens, 300) > 4.5


def test_prefixes_are_cached_within_a_tenant(translator):
    text = random_text(random.Random(0), 100).encode()
    engine, tokens = reciting(translator.draft, text), translator.target.encode(text)
    drafter, rows = TranslatingDrafter(engine, translator), []
    for tenant in "aab":
        engine.rows, state = 0, opened(drafter, tokens[:-10], tenant=tenant)
        while drafter.prefill_pending:
            drafter.prefill()
        assert propose(drafter, state, 3).tokens[0] == tokens[-10]
        drafter.close(state.session_id)
        rows.append(engine.rows)
    assert 4 * rows[1] < rows[0] == rows[2]


@pytest.mark.parametrize("kind", KINDS)
def test_nonsense_on_both_sides_gives_valid_proposals(kind):
    translator = Translator(tokenizer_files(kind, special=("<a>", "<b>")), tokenizer_files("llama3", 1))
    engine = FakeEngine(FakeOptions(vocab_size=len(translator.draft.pieces) + 9), sleep=None)
    drafter, rng, size = TranslatingDrafter(engine, translator), random.Random(0), len(translator.target.pieces)
    state, proposed = opened(drafter, [size - 2], SamplingParams(temperature=100, repetition_penalty=1.2)), []
    for _ in range(60):
        proposal = propose(drafter, state, 4)
        assert len(proposal.confidence) == len(proposal.tokens) <= 4
        proposed += proposal.tokens
        state.tokens += [*proposal.tokens[: rng.randrange(4)], rng.randrange(size + 9)]
    assert len(proposed) > 120
    assert set(proposed) <= set(range(size))


@pytest.mark.parametrize("model", ["unigram", "wordpiece", "words"])
def test_a_tokenizer_without_byte_tokens_drafts_up_to_the_first_character_that_it_lacks(model):
    words = ["<unk>", "a", "b", "c"]
    ids = {word: index for index, word in enumerate(words)}
    if model == "unigram":
        tokenizer = Tokenizer(models.Unigram([("<unk>", 0.0), *((f"▁{word}", -1.0) for word in words[1:])], 0))
        tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.Metaspace(), decoders.Metaspace()
    else:
        tokenizer = Tokenizer((models.WordLevel if model == "words" else models.WordPiece)(ids, unk_token=words[0]))
        tokenizer.normalizer, tokenizer.pre_tokenizer = normalizers.BertNormalizer(), pre_tokenizers.BertPreTokenizer()
    translator = Translator(tokenizer_files("gpt2", corpus=" a b c"), {"tokenizer.json": tokenizer.to_str().encode()})
    drafter = TranslatingDrafter(reciting(translator.draft, " a b c 世 a".encode()), translator)
    assert propose(drafter, opened(drafter, [ids["a"]]), 8).tokens == (ids["b"], ids["c"])


def test_single_noise_values_equal_the_samplers():
    expected = Noise([2**63 + 5], [2], [7]).at(torch.zeros(300, dtype=torch.int64), torch.arange(300))
    assert target_exponentials(2**63 + 5, 2, 7, range(300)) == pytest.approx(expected.tolist())


def test_sampled_drafts_share_the_targets_noise(translator):
    drafter, target = word_drafter(translator), translator.target
    logits = torch.full((20, len(target.pieces)), -20.0)
    logits[:, [target.ids[word] for word in WORDS]] = torch.tensor([*WORDS.values()])
    sampling = SamplingParams(temperature=0.8, seed=11)
    expected = sample(logits, [Row(sampling, position, 2) for position in range(20)]).tolist()
    state = opened(drafter, [*target.encode(b"def"), *expected[:3]], sampling, choice=2, prompt_len=1)
    assert len(set(expected)) == 3
    assert list(propose(drafter, state, 17).tokens) == expected[3:]


def test_drafts_in_rejection_mode_are_one_hot_and_independent_of_the_seed(translator):
    drafter, best = word_drafter(translator), translator.target.ids[b" if"]
    for seed in range(5):
        sampling = SamplingParams(seed=seed, verification_mode=VerificationMode.REJECTION)
        proposal = propose(drafter, opened(drafter, [best], sampling), 4)
        assert proposal.tokens == (best,) * 4
        assert [(one.ids, one.probabilities) for one in proposal.distributions] == [((best,), (1.0,))] * 4


def test_options_and_grammars_apply_by_target_token(translator):
    drafter, target = word_drafter(translator), translator.target
    for options, expected in [
        ({"logit_bias": ((target.ids[b" end"], 2.0),)}, b" end end end end"),
        ({"presence_penalty": 2.0}, b" if return end if"),
        ({"stop_token_ids": (target.ids[b" if"],)}, b" if"),
        ({"grammar": Grammar(GrammarKind.REGEX, "The( end| x)123( x| return)")}, b"The end123 return"),
    ]:
        state = opened(drafter, target.encode(b"def"), replace(GREEDY, **options))
        assert target.spell(propose(drafter, state, 4).tokens) == expected


@pytest.mark.parametrize("logits", [(20.0, 1.0), (1.0, 20.0)])
@pytest.mark.parametrize(("rival", "expected"), [(15.9, b"a"), (16.1, b"x")])
def test_a_repeated_target_token_is_penalised_by_its_likeliest_draft_token(logits, rival, expected):
    translator = Translator(tokenizer_files("gpt2", corpus="ab"), tokenizer_files("llama3", corpus="cd"))
    ids, target = translator.draft.ids, translator.target
    script = {ids[b"a"]: logits[0], ids[b"ab"]: logits[1], ids[b"x"]: rival}
    drafter = TranslatingDrafter(ScriptedEngine(translator.draft, lambda _: script), translator)
    state = opened(drafter, target.encode(b"a."), replace(GREEDY, repetition_penalty=1.25))
    assert target.spell(propose(drafter, state, 1).tokens) == expected


def test_a_token_that_the_target_lacks_does_not_get_the_bias_of_its_last_token():
    draft_files = tokenizer_files("gpt2", special=("<|own|>", "<|im_start|>", "<|im_end|>"))
    translator = Translator(draft_files, TARGET_FILES)
    draft, target = translator.draft, translator.target
    script = {draft.ids[b"x"]: 0.0, draft.pieces.index(b"<|own|>"): -1.0}
    drafter = TranslatingDrafter(ScriptedEngine(draft, lambda _: script), translator)
    state = opened(drafter, target.encode(b"def"), replace(GREEDY, logit_bias=((len(target.pieces) - 1, 5.0),)))
    assert target.spell(propose(drafter, state, 1).tokens) == b"x"


def test_doubt_ends_the_draft(translator):
    drafter, target = word_drafter(translator), translator.target
    proposal = propose(drafter, opened(drafter, target.encode(b"def")), 11, prices=Prices(1.0, (0.1,)))
    assert 1 < len(proposal.tokens) < 6
