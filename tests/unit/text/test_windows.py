"""A long text gets the tokens of tokenising it whole, and an overlong one is not read to its end."""

import random
import sys
from functools import cache

import pytest
from paceline.common.types.errors import CONTEXT_LENGTH_EXCEEDED, InvalidRequest
from paceline.common.types.images import PLACEHOLDER_FILE, ImageTokens
from paceline.common.types.requests import PromptOptions, Toolbox
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.text.codec import TextCodec
from paceline.text.encoding import COUNTED_EXCESS, RequestTexts, encode
from paceline.text.token_cache import TokenCache
from paceline.text.tokenizer_config import TEMPLATE_FILE
from paceline.text.windows import WINDOW_CHARACTERS, encode_in_windows
from tokenizers import AddedToken, Regex, Tokenizer, models, normalizers, pre_tokenizers, processors, trainers

from tests.unit.text.tokenizers_kit import KINDS

LLAMA_3 = r"(?i:'s|'t)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
THOUSANDS = r"\d{1,3}(?=(?:\d{3})*\b)"  # groups digits from the right
ALPHABETS = (
    "ab cd. ",
    "a",
    "abc",
    "1",
    "0123456789",
    "1 2\n",
    " ",
    " \n",
    "\n",
    "日本語の文",
    "e\u0301😀",
    "-",
    "aB'st",
)
PASSES = ((256, 64), (100_000, 64))


def mixture(rng, longest):
    runs = ("".join(rng.choices(rng.choice(ALPHABETS), k=rng.randrange(longest))) for _ in range(4000 // longest))
    return "".join(run + rng.choice(("", "", "\n", "<s>", "<mask>")) for run in runs)


@cache
def trained(kind):
    """Return a tokenizer with the pipeline of a real family, and merges that span the test's runs."""
    tokenizer = Tokenizer(models.Unigram() if kind == "unigram" else models.BPE())
    as_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    if kind in ("gpt-2", "dropping"):
        tokenizer.pre_tokenizer, tokenizer.post_processor = pre_tokenizers.ByteLevel(), processors.ByteLevel()
    elif kind == "llama-2":
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    elif kind == "unigram":
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
    else:
        splits = [pre_tokenizers.Split(Regex(rule), "isolated") for rule in (THOUSANDS, LLAMA_3)[kind == "llama-3" :]]
        tokenizer.normalizer, tokenizer.pre_tokenizer = normalizers.NFC(), pre_tokenizers.Sequence([*splits, as_bytes])
    options = {"vocab_size": 600, "show_progress": False, "special_tokens": ["<unk>", "<s>"]}
    if kind == "unigram":
        trainer = trainers.UnigramTrainer(unk_token="<unk>", max_piece_length=6, **options)
    else:
        alphabet = [] if kind == "dropping" else ["\x01", *pre_tokenizers.ByteLevel.alphabet()]
        trainer = trainers.BpeTrainer(max_token_length=12, initial_alphabet=alphabet, **options)
    tokenizer.train_from_iterator([mixture(random.Random(0), 20)], trainer)
    tokenizer.add_special_tokens([AddedToken("<mask>", lstrip=True)])
    return tokenizer


@pytest.mark.parametrize(
    "kind", ["gpt-2", "llama-3", "thousands", "dropping", "llama-2", "unigram", *(f"{name} " for name in KINDS)]
)
def test_windows_give_the_tokens_of_the_whole_text(kind):
    tokenizer, rng = KINDS[kind.strip()].tokenizer if kind.endswith(" ") else trained(kind), random.Random(1)
    runs = ["x\n" + "".join(rng.choices(alphabet, k=1001)) + end for alphabet in ALPHABETS for end in ("\n", "<mask>")]
    runs += ["\x04" * count + "-" * 1001 for count in range(1, 13)]
    for text in (*runs, *(mixture(rng, longest) for longest in (10, 100, 1000) for _ in range(3))):
        whole = tokenizer.encode(text, add_special_tokens=False).ids
        assert encode_in_windows(tokenizer, text, sys.maxsize, PASSES) == whole, text


class Measured:
    """A tokenizer that notes the length of each text."""

    def __init__(self, tokenizer):
        self.model, self._tokenizer, self.lengths = tokenizer.model, tokenizer, []

    def encode(self, text, **options):
        self.lengths.append(len(text))
        return self._tokenizer.encode(text, **options)


@pytest.mark.parametrize("kind", ["llama-3", "llama-2"])
@pytest.mark.parametrize("alphabet", ["ab cd. ", "abc", "a", "0123456789", "日本語の文", " ", " \n"])
def test_one_long_word_is_also_read_a_window_at_a_time(kind, alphabet):
    tokenizer = Measured(trained(kind))
    encode_in_windows(tokenizer, "".join(random.Random(0).choices(alphabet, k=3000)), 9999, PASSES)
    assert max(tokenizer.lengths) < 300


def test_a_text_whose_windows_cannot_be_joined_is_refused_and_not_misread():
    with pytest.raises(InvalidRequest, match="run of similar characters"):
        encode_in_windows(trained("unigram"), "a" * 1001, sys.maxsize, PASSES[:1])


def test_special_tokens_surround_a_long_text_once():
    kind, text = KINDS["byte-fallback"], "hi h" * (WINDOW_CHARACTERS // 3)
    assert kind.codec.encode(text) == kind.tokenizer.encode(text).ids


class Counting(TextCodec):
    """A codec whose long tokens rule out no text by its length, and which counts the tokens that it produces."""

    characters_per_token = None
    num_tokens = 0

    def __init__(self):
        files = fake_tokenizer_files()
        tokenizer = Tokenizer.from_buffer(files["tokenizer.json"])
        tokenizer.add_special_tokens(["<image>", "<fim_prefix>", "<fim_suffix>", "<fim_middle>"])
        files[TEMPLATE_FILE] = b"{{ messages }}"
        super().__init__(files | {"tokenizer.json": tokenizer.to_str().encode(), PLACEHOLDER_FILE: b"<image>"})

    def encode(self, text, **options):
        tokens = super().encode(text, **options)
        self.num_tokens += len(tokens)
        return tokens


HUGE = "1234567 " * 500_000
MARKER = f"[image 0 {'0' * 16}]"
MOST_TOKENS = 100 + COUNTED_EXCESS + 2 * WINDOW_CHARACTERS
OVERLONG = {
    "prompt": RequestTexts(HUGE),
    "message": RequestTexts(messages=(("user", HUGE),)),
    "messages": RequestTexts(messages=tuple(("user", f"{index}{HUGE[:2000]}") for index in range(500))),
    "tools": RequestTexts(
        messages=(("user", "hi"),),
        tools=Toolbox(f'[{{"type": "function", "function": {{"name": "f", "description": "{HUGE}"}}}}]', "json"),
    ),
    "prefix": RequestTexts(HUGE, options=PromptOptions(suffix=HUGE)),
    "suffix": RequestTexts("hi", options=PromptOptions(suffix=HUGE)),
    "image": RequestTexts(messages=(("user", HUGE + MARKER + HUGE),), images=((MARKER, ImageTokens((1, 2))),)),
    "placeholders": RequestTexts(messages=(("user", ("<image>" + HUGE[:1000]) * 2000),)),
}


@pytest.mark.parametrize("name", OVERLONG)
def test_an_overlong_prompt_is_refused_from_its_start(name):
    codec = Counting()
    with pytest.raises(InvalidRequest, match=f"1 to 99 tokens .* got more than {100 + COUNTED_EXCESS}") as refusal:
        encode(codec, OVERLONG[name], 100)
    assert refusal.value.code == CONTEXT_LENGTH_EXCEEDED
    assert codec.num_tokens < MOST_TOKENS


def test_an_overlong_prediction_is_refused_from_its_start():
    codec = Counting()
    with pytest.raises(InvalidRequest, match="prediction: expected at most 100 tokens, got more than"):
        encode(codec, RequestTexts("hi", prediction=HUGE), 100)
    assert codec.num_tokens < MOST_TOKENS


def test_keeping_the_start_of_a_prompt_reads_only_its_start():
    codec, options = Counting(), PromptOptions(truncate_prompt_tokens=8, truncation_side="right")
    assert codec.decode(encode(codec, RequestTexts(HUGE, options=options), 100).prompt) == "1234567 "
    assert codec.num_tokens < MOST_TOKENS


def test_keeping_the_end_of_a_prompt_finds_its_end():
    codec, texts = Counting(), RequestTexts(HUGE[:80_000] + "the end", options=PromptOptions(truncate_prompt_tokens=7))
    assert codec.decode(encode(codec, texts, 100).prompt) == "the end"


def test_a_refused_chat_leaves_no_partial_tokens_for_a_model_with_a_longer_context():
    codec, cache, texts = Counting(), TokenCache(), RequestTexts(messages=(("user", HUGE[:70_000]),))
    with pytest.raises(InvalidRequest):
        encode(codec, texts, 100, cache)
    assert len(encode(codec, texts, 10**6, cache).prompt) > 70_000
