"""A conversation that is tokenised message by message has the tokens of its whole text."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.text.codec import TextCodec
from paceline.text.token_cache import ENTRY_TOKENS, MIN_PART_CHARACTERS, TokenCache
from tokenizers import AddedToken, Tokenizer, models, normalizers, pre_tokenizers

FILLER = "a" * MIN_PART_CHARACTERS
ADDED = {
    "plain": [AddedToken("<s>", special=True)],
    "strips before": [AddedToken("<s>", special=True, lstrip=True)],
    "strips after": [AddedToken("<s>", special=True, rstrip=True)],
    "whole word": [AddedToken("<s>", special=True, single_word=True)],
    "normalised": [AddedToken("<s>", special=True, normalized=True)],
    "within another": [AddedToken("<s>", special=True), AddedToken("a<s>", special=False, normalized=False)],
    "overlapped": [AddedToken("<s>", special=True), AddedToken("a<", special=False, normalized=False)],
}


def codec_with(added, scheme):
    pieces = ["▁", "a", "<", "s", ">", "▁a", "aa"]
    model = models.BPE({piece: index for index, piece in enumerate(pieces)}, [("▁", "a"), ("a", "a")])
    tokenizer = Tokenizer(model)
    if scheme == "legacy":
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    else:
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme)
    tokenizer.add_tokens(added)
    return TextCodec({"tokenizer.json": tokenizer.to_str().encode()})


CODECS = [codec_with(added, scheme) for added in ADDED.values() for scheme in ("first", "always", "legacy")]


@given(st.lists(st.sampled_from(["<s>", "<s>", " ", "a", "<", FILLER]), max_size=14).map("".join))
def test_cuts_change_no_token(text):
    for codec in CODECS:
        assert list(TokenCache().encode_chat(codec, text + "<s>", "")) == codec.encode(text + "<s>", special=False)


@pytest.mark.parametrize(("scope", "num_new_messages"), [("tenant", 1), ("other", 4)])
def test_a_turn_tokenises_only_its_new_messages_and_scopes_share_nothing(scope, num_new_messages):
    cache, codec = TokenCache(), TextCodec(fake_tokenizer_files())
    messages = [f"<|im_start|>{FILLER}{number}" for number in range(4)]
    cache.encode_chat(codec, "".join(messages[:3]) + "<|im_start|>", "tenant")
    before = cache.num_tokens
    cache.encode_chat(codec, "".join(messages) + "<|im_start|>", scope)
    assert (cache.num_tokens - before) // (ENTRY_TOKENS + len(FILLER)) == num_new_messages


def test_another_process_takes_the_next_turn_without_tokenising_the_earlier_ones():
    first, second, codec = TokenCache(), TokenCache(), TextCodec(fake_tokenizer_files())
    turns = ["".join(f"<|im_start|>{FILLER}{number}" for number in range(end)) + "<|im_start|>" for end in (2, 3, 4)]
    for turn in turns[:2]:
        first.encode_chat(codec, turn, "tenant")
        second.add_news(2 * first.take_news())
    assert (second.num_tokens, second.take_news()) == (first.num_tokens, b"")
    assert list(second.encode_chat(codec, turns[2], "tenant")) == codec.encode(turns[2], special=False)
    assert len(second.take_news()) // (4 * len(FILLER)) == 1


def test_it_stays_within_its_size():
    cache, codec = TokenCache(1000), TextCodec(fake_tokenizer_files())
    for length in (*range(300, 320), 5000):
        assert len(cache.encode(codec, "a" * length, "")) == length
        assert cache.num_tokens <= 1000
