"""Incremental detokenization: whole characters, no prompt text, independent of token boundaries."""

from codecs import getincrementaldecoder
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.text.codec import TextCodec
from paceline.text.output_processor import Detokenizer

from tests.unit.text.tokenizers_kit import KINDS, Kind

CODECS = {name: kind.codec for name, kind in KINDS.items()}
kinds = pytest.mark.parametrize("name", KINDS)
writing_bytes = pytest.mark.parametrize("codec", [CODECS["byte-level"], CODECS["byte-fallback"], CODECS["unigram"]])
with_byte_tokens = pytest.mark.parametrize("name", ["byte-level", "byte-fallback", "unigram"])
TOKENS = st.lists(st.integers(0, 2**16), max_size=12)


def one_shot(kind: Kind, prompt: list[int], output: list[int]) -> str:
    """Decode all bytes at once. A character begun in the prompt belongs to the output only if that completes it."""
    before, whole = kind.bytes_of(prompt), kind.bytes_of(prompt + output)
    decoder = getincrementaldecoder("utf-8")("replace")
    decoder.decode(before)
    pending = decoder.getstate()[0]
    begun = len(pending) if len(pending.decode(errors="replace")) == 1 else 0  # a surrogate prefix begins nothing
    added = whole[len(before) - begun :]
    text = added.decode(errors="replace")
    completed = not begun or text[:1] != "\ufffd" or added.startswith("\ufffd".encode())
    return text if completed else text[1:]


def fed(detokenizer: Detokenizer, tokens: list[int]) -> list[str]:
    return [detokenizer.feed(token) for token in tokens]


@kinds
@given(prompt=TOKENS, output=TOKENS)
def test_deltas_are_the_text_appended_to_the_prompt(name: str, prompt: list[int], output: list[int]) -> None:
    kind, codec = KINDS[name], CODECS[name]
    prompt, output = ([token % codec.vocab_size for token in tokens] for tokens in (prompt, output))
    detokenizer = codec.detokenizer(prompt)
    assert "".join(fed(detokenizer, output)) + detokenizer.flush() == one_shot(kind, prompt, output)


def byte_tokens(kind: Kind) -> dict[int, int]:
    """The token of each byte value."""
    spelled = {kind.says(name): token for name, token in sorted(kind.tokenizer.get_vocab().items())}
    return {byte: spelled[bytes([byte])] for byte in range(256)}


@with_byte_tokens
@pytest.mark.parametrize(
    ("prompt", "output", "text"),
    [
        (b"", b"\xed\xa0", "\ufffd\ufffd"),
        (b"\xed", b"\xbf", "\ufffd"),
        (b"\xed\xa0", b"", ""),
        (b"\xed\xa0", b"a", "a"),
        (b"\xed\x9f", b"\xbf", "\ud7ff"),
    ],
)
def test_a_surrogate_prefix_is_two_invalid_bytes(name: str, prompt: bytes, output: bytes, text: str) -> None:
    token = byte_tokens(KINDS[name])
    assert CODECS[name].decode([token[byte] for byte in output], prompt=[token[byte] for byte in prompt]) == text


@with_byte_tokens
def test_all_short_sequences_of_utf8_boundary_bytes(name: str) -> None:
    """Random tokens rarely form overlong, surrogate or out-of-range sequences, so these are enumerated."""
    token = byte_tokens(KINDS[name])
    for sequence in product(b" \x80\x90\xa0\xc2\xe0\xed\xf0\xf4\xff", repeat=3):
        tokens = [token[byte] for byte in sequence]
        for cut in range(3):
            prompt, output = tokens[:cut], tokens[cut:]
            assert CODECS[name].decode(output, prompt=prompt) == one_shot(KINDS[name], prompt, output), (sequence, cut)


@kinds
@given(tokens=TOKENS)
def test_valid_text_matches_the_tokenizers_decode(name: str, tokens: list[int]) -> None:
    kind, codec = KINDS[name], CODECS[name]
    tokens = [token % codec.vocab_size for token in tokens]
    theirs = kind.tokenizer.decode(tokens)
    assert codec.decode(tokens) == theirs or "\ufffd" in theirs


@writing_bytes
@pytest.mark.parametrize("text", ["x \ufffd\ufffd\ufffd", "é", "x", "\ufffd"])
def test_output_contains_no_prompt_text(codec: TextCodec, text: str) -> None:
    prompt, more = codec.encode(text, special=False), codec.encode("hihi\ufffd", special=False)[-5:]
    assert codec.decode(more, prompt=prompt).endswith("hi\ufffd")
    assert codec.decode(more, prompt=prompt).count("\ufffd") == 1


@writing_bytes
def test_a_character_begun_in_the_prompt(codec: TextCodec) -> None:
    """It belongs to the output if the output completes it. Otherwise all of its bytes belong to the prompt."""
    tokens = codec.encode("🎉", special=False)
    (letter,) = codec.encode("!", special=False)[-1:]
    assert codec.decode(tokens[-1:], prompt=tokens[:-1]) == "🎉"
    assert codec.decode([letter], prompt=tokens[:-1]) == "!"
    assert codec.decode(tokens[-2:-1], prompt=tokens[:-2]) == ""


@writing_bytes
def test_partial_characters_wait_until_complete_or_flushed(codec: TextCodec) -> None:
    tokens = codec.encode("h🚴‍♀️é", special=False)
    detokenizer = codec.detokenizer(tokens)
    pieces = fed(detokenizer, tokens)
    assert "".join(pieces).strip() == "h🚴‍♀️é"
    assert pieces.count("") >= 10
    detokenizer.feed(tokens[-2])
    assert (detokenizer.flush(), detokenizer.flush()) == ("\ufffd", "")


@writing_bytes
def test_bytes_that_never_become_text_are_not_held_back(codec: TextCodec) -> None:
    (*_, half, _) = codec.encode("é", special=False)
    assert fed(codec.detokenizer(), [half] * 9) == ["", "", *["\ufffd"] * 7]


@kinds
def test_special_tokens_have_no_text_and_spacing_ignores_them(name: str) -> None:
    codec = CODECS[name]
    special = codec.vocab_size - 1
    words = codec.encode("he he hi hi", special=False)
    scattered = [token for word in words for token in (*[special] * 40, word)]
    assert codec.decode(scattered) == codec.decode(words)
    assert codec.decode(words, prompt=[*words, *[special] * 40]) == codec.decode(words, prompt=words)
    assert codec.detokenizer(special=True).feed(special) == "</s>"


def test_token_text_depends_on_its_position() -> None:
    """As in vLLM, a character's last token decodes to the whole character, and the earlier ones to nothing."""
    codec = CODECS["byte-level"]
    reader, read = codec.detokenizer(special=True), []
    tokens = codec.encode("he 🎉\ufffd", special=False)
    for token in tokens:
        read.append(reader.read(token))
        assert reader.read(codec.encode("!", special=False)[0]) == "!"
        reader.feed(token)
    assert [text for text in read if text] == ["he", " 🎉", "\ufffd"]
    assert reader.read(codec.vocab_size - 1) == "</s>"
    assert reader.read(codec.vocab_size + 5) == ""
