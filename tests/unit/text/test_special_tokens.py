"""Special tokens in stop strings, output text, truncated prompts and fill-in-the-middle prompts."""

import random
from functools import partial

import pytest
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import PromptOptions
from paceline.text.codec import TextCodec
from paceline.text.encoding import RequestTexts, encode
from paceline.text.output_processor import resume

from tests.unit.text.tokenizers_kit import KINDS, SPECIAL, byte_fallback


def expected_output(pieces, params):
    """Search the whole output for each stop string, without streaming."""
    hidden = SPECIAL if params.skip_special_tokens else ()
    units = []  # characters, and the hidden tokens that a stop string names
    for count, piece in enumerate(pieces, 1):
        for unit in [piece] * any(piece in stop for stop in params.stop) if piece in hidden else piece:
            units.append(unit)
            for start in range(len(units)):
                if "".join(units[start:]) in params.stop:
                    kept = units if params.include_stop_str_in_output else units[:start]
                    return "".join(part for part in kept if part not in hidden), count
    return "".join(part for part in units if part not in hidden), len(pieces)


def test_any_output_stops_at_the_right_place_wherever_it_is_resumed():
    codec, rng, names = KINDS["byte-level"].codec, random.Random(0), ["s", "h", "he", *SPECIAL]
    for _ in range(1500):
        pieces = rng.choices(names, k=rng.randint(1, 12))
        params = SamplingParams(
            max_tokens=len(pieces),
            stop=tuple("".join(rng.choices(names, k=rng.randint(1, 3))) for _ in range(rng.randrange(3))),
            skip_special_tokens=rng.random() < 0.5,
            include_stop_str_in_output=rng.random() < 0.5,
        )
        text, count = expected_output(pieces, params)
        tokens, split = codec.token_ids(pieces), rng.randrange(count)
        after = partial(resume, params, [1], context_length=99, eos=(), detokenizer=codec.detokenizer)
        head, _ = after(()).extend(tokens[:split])
        tail, num_tokens = after(tokens[:split]).extend(tokens[split:])
        assert (head + tail, split + num_tokens) == (text, count), (pieces, params)


def prompt_of(text, markers=(), **options):
    tokenizer = byte_fallback()
    tokenizer.add_special_tokens(list(markers))
    codec = TextCodec({"tokenizer.json": tokenizer.to_str().encode()})
    tokens = encode(codec, RequestTexts(text, options=PromptOptions(**options)), 8).prompt
    return " ".join(map(tokenizer.id_to_token, tokens))


@pytest.mark.parametrize(
    ("limit", "options", "expected"),
    [
        (2, {}, "<s> ▁h"),
        (1, {}, "▁h"),
        (2, {"truncation_side": "left"}, "▁hi ▁h"),
        (2, {"truncation_side": "right"}, "<s> ▁hi"),
        (2, {"add_special_tokens": False}, "▁hi ▁h"),
        (-1, {}, "<s> ▁hi ▁hi ▁hi ▁hi ▁hi ▁h"),
        (8, {}, "<s> ▁hi ▁hi ▁hi ▁hi ▁hi ▁h"),
    ],
)
def test_a_text_far_beyond_the_context_is_truncated(limit, options, expected):
    assert prompt_of("hi " * 500 + "h", truncate_prompt_tokens=limit, **options) == expected


@pytest.mark.parametrize(
    "expected",
    [
        "<|fim_prefix|> ▁hi <|fim_suffix|> i <|fim_middle|>",
        "<fim_prefix> ▁hi <fim_suffix> i <fim_middle>",
        "▁<PRE> ▁hi ▁<SUF> i ▁<MID>",
        "[SUFFIX] i [PREFIX] ▁hi",
        "<[fim-suffix]> i <[fim-prefix]> ▁hi <[fim-middle]>",
    ],
)
def test_an_infill_prompt_has_the_familys_order_and_no_space_before_the_suffix(expected):
    markers = expected.split()[::2]
    assert prompt_of("hi", markers, suffix="i") == f"<s> {expected}"
    assert prompt_of("hi", markers, suffix="i", add_special_tokens=False) == expected
