"""Output text and finish reason are the same whether built round by round or resumed."""

from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import Finish, FinishReason
from paceline.common.types.params import SamplingParams
from paceline.text.codec import TextCodec
from paceline.text.output_processor import OutputProcessor, resume

from tests.unit.text.tokenizers_kit import KINDS
from tests.unit.verifier.verifier_kit import EOS, Words, opening

LENGTH, STOP = FinishReason.LENGTH, FinishReason.STOP


def start(context_length: int = 64, **changes: Any) -> OutputProcessor:
    source = opening(**changes)
    prompt, committed = source.tokens[: source.prompt_len], source.tokens[source.prompt_len :]
    return resume(source.sampling, prompt, committed, context_length=context_length, eos=(EOS,), detokenizer=Words)


def write(processor: OutputProcessor, *tokens: int) -> str:
    return "".join(processor.push(token) for token in tokens)


def test_max_tokens_finishes_the_output() -> None:
    processor = start(max_tokens=2)
    assert (processor.remaining, write(processor, 0, 1)) == (2, "ab")
    assert (processor.finish, processor.remaining) == (Finish(LENGTH), 0)


def test_context_length_finishes_the_output() -> None:
    processor = start(context_length=5, max_tokens=100)
    write(processor, 0, 1)
    assert processor.finish == Finish(LENGTH)


def test_the_end_of_sequence_counts_and_has_no_text() -> None:
    processor = start(ignore_eos=False)
    assert write(processor, 0, EOS) == "a"
    assert (processor.finish, processor.committed) == (Finish(STOP, stop_token_id=EOS), 2)


def test_a_stop_token_ends_even_when_the_end_of_sequence_is_ignored() -> None:
    processor = start(ignore_eos=True, stop_token_ids=(4,))
    assert write(processor, EOS, 4) == "<eos>"
    assert processor.finish == Finish(STOP, stop_token_id=4)


def test_a_stop_string_is_cut_from_the_text_and_not_from_the_tokens() -> None:
    processor = start(stop=("b c",))
    assert write(processor, 0, 2, 3) == "aa"  # "a", "ab", " c"
    assert (processor.finish, processor.committed) == (Finish(STOP, stop_string="b c"), 3)


def test_text_that_may_begin_a_stop_string_waits() -> None:
    processor = start(stop=("bcd",))
    assert [processor.push(token) for token in (0, 9, 4)] == ["a", "", ""]
    assert (processor.finish, processor.committed) == (Finish(STOP, stop_string="bcd"), 3)


@pytest.mark.parametrize(("last", "finish"), [(0, Finish(LENGTH)), (EOS, Finish(STOP, stop_token_id=EOS))])
def test_held_text_is_flushed_on_any_other_finish(last: int, finish: Finish) -> None:
    processor = start(stop=("bcd", "az"), max_tokens=2, ignore_eos=False)
    assert write(processor, 9, last) == "bc" + ("a" if last == 0 else "")
    assert processor.finish == finish


def test_nothing_is_pushed_after_the_end() -> None:
    processor = start(max_tokens=1)
    processor.push(0)
    with pytest.raises(AssertionError):
        processor.push(0)


def test_committed_tokens_after_the_end_are_refused() -> None:
    with pytest.raises(InvalidRequest, match="tokens: expected no tokens after the end of the output"):
        start(committed=(0, 1, 2), max_tokens=2)


@given(st.lists(st.integers(0, EOS), max_size=12), st.integers(0, 12))
def test_resumed_output_matches_uninterrupted_output(tokens: list[int], cut: int) -> None:
    options: dict[str, Any] = {"stop": ("bcd", "ab c"), "max_tokens": 10, "ignore_eos": False}
    whole = start(**options)
    texts = [whole.push(token) for token in tokens if whole.finish is None]
    cut = min(cut, len(texts))
    resumed = start(committed=tokens[:cut], **options)
    rest = [resumed.push(token) for token in tokens[cut : len(texts)]]
    assert rest == texts[cut:]
    assert (resumed.finish, resumed.committed) == (whole.finish, whole.committed)


@given(st.lists(st.lists(st.integers(0, EOS), min_size=1, max_size=4), max_size=5), st.sampled_from([(), ("bcd",)]))
def test_a_round_of_tokens_gives_the_same_output_as_single_tokens(rounds, stop) -> None:
    by_round, by_token = (start(stop=stop, max_tokens=7, ignore_eos=False) for _ in range(2))
    for tokens in rounds:
        texts = [by_token.push(token) for token in tokens if by_token.finish is None]
        assert by_round.extend(tokens) == ("".join(texts), len(texts))
        assert (by_round.finish, by_round.committed) == (by_token.finish, by_token.committed)


def test_resume_replays_only_the_last_tokens() -> None:
    fed: list[int] = []

    class Noting(Words):
        def feed(self, token: int) -> str:
            fed.append(token)
            return super().feed(token)

    def resumed(*committed: int) -> OutputProcessor:
        params = SamplingParams(max_tokens=100_002, stop=("b" * 256,))
        return resume(params, (1,), committed, context_length=10**6, eos=(EOS,), detokenizer=Noting)

    processor = resumed(*[0] * 100_000, 1)
    assert (processor.committed, processor.remaining, processor.finish) == (100_001, 1, None)
    assert len(fed) <= 4 * (256 + 2)
    for beyond in ([0] * 100_003, [EOS, *[0] * 100_000]):
        with pytest.raises(InvalidRequest, match=r"tokens: expected no tokens after the end of the output, got 100"):
            resumed(*beyond)


CODECS = {name: KINDS[name].codec for name in ("byte-level", "byte-fallback", "unigram")}
NUMBERS = st.integers(0, 2**16)
STOPS = st.lists(st.sampled_from(["é", "hi", "h🎉", "🎉🎉🎉", "\ufffdh\ufffd", "h" * 6]), max_size=2)


@pytest.mark.parametrize("name", CODECS)
@given(prompt=st.lists(NUMBERS, max_size=5), drawn=st.lists(NUMBERS, min_size=16, max_size=64), data=st.data())
def test_the_last_tokens_are_enough(name: str, prompt: list[int], drawn: list[int], data: st.DataObject) -> None:
    """This holds wherever characters and stop strings are split, and across tokens without text."""
    codec = CODECS[name]
    end = codec.vocab_size - 1
    few = [*codec.encode("é🎉\ufffdhi", special=False), end - 1]  # of them most texts are made that go wrong
    prompt, drawn = ([few[token % len(few)] for token in tokens] for tokens in (prompt, drawn))
    min_tokens = data.draw(st.integers(0, 2))
    params = SamplingParams(max_tokens=len(drawn), stop=tuple(data.draw(STOPS)), min_tokens=min_tokens)
    whole = OutputProcessor(params, max_tokens=len(drawn), eos=(end,), detokenizer=codec.detokenizer(prompt))
    texts = [whole.push(token) for token in drawn if whole.finish is None]
    cut = data.draw(st.integers(0, len(texts)))
    made = codec.detokenizer
    resumed = resume(params, prompt, drawn[:cut], context_length=10**6, eos=(end,), detokenizer=made)
    assert [resumed.push(token) for token in drawn[cut : len(texts)]] == texts[cut:]
    assert (resumed.finish, resumed.committed) == (whole.finish, whole.committed)


@pytest.fixture(params=CODECS)
def codec(request: pytest.FixtureRequest) -> TextCodec:
    return CODECS[request.param]


def resume_at_every_token(
    codec: TextCodec, prompt: Sequence[int], tokens: Sequence[int], **options: Any
) -> tuple[str, OutputProcessor]:
    """Build an output that is resumed by a new processor after every token, and collect the text each one emits."""
    params = SamplingParams(max_tokens=len(tokens), **options)
    text = ""
    for cut in range(len(tokens)):
        eos, made = (codec.vocab_size - 1,), codec.detokenizer
        processor = resume(params, prompt, tokens[:cut], context_length=999, eos=eos, detokenizer=made)
        text += processor.push(tokens[cut])
        if processor.finish is not None:
            break
    return text, processor


def test_prompt_content_does_not_finish_the_output(codec: TextCodec) -> None:
    """The prompt ends in U+FFFD, half a character, or the stop string itself."""
    letters = codec.encode("!!!", special=False)[-3:]
    half = codec.encode("é", special=False)[:-1]
    for prompt in (codec.encode("x \ufffd\ufffd\ufffd"), half, codec.encode("hi")):
        text, processor = resume_at_every_token(codec, prompt, letters, stop=("\ufffd", "hi", "i!"))
        assert (text, processor.finish) == ("!!!", Finish(LENGTH))


def test_finish_reason_is_preserved(codec: TextCodec) -> None:
    """Covers a real U+FFFD, a character that is never completed, and a stop string found only at the final flush."""
    end = codec.vocab_size - 1
    real, half = (codec.encode(text, special=False) for text in ("!\ufffd", "!é"))
    for tokens in (real, half[:-1], [*real, end], [*half[:-1], end]):
        text, processor = resume_at_every_token(codec, codec.encode("hi"), tokens)
        assert text.strip() == "!\ufffd"
        assert processor.finish == (Finish(STOP, stop_token_id=end) if tokens[-1] == end else Finish(LENGTH))
        text, processor = resume_at_every_token(codec, codec.encode("hi"), tokens, stop=("\ufffd",))
        assert (text.strip(), processor.finish) == ("!", Finish(STOP, stop_string="\ufffd"))
