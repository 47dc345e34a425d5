"""A prediction is followed whichever line ends it has and the model writes."""

import itertools
from functools import cache

import pytest
from paceline.common.types import wire
from paceline.common.types.params import PREDICTION_SEPARATOR
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.speculation.prediction import Alignment, PredictionUsage
from paceline.text.codec import TextCodec
from paceline.text.encoding import RequestTexts, encode
from tokenizers import Tokenizer

from tests.unit.drafters.edit_kit import FLAT_STEPS, serve
from tests.unit.verifier.verifier_kit import opening

LINES = [f"    total_{number * 37 % 101} += {number}" for number in range(24)]
LINE_ENDS = {"LF": ["\n"], "CRLF": ["\r\n"], "mixed": ["\r\n", "\n", "\n"], "CR": ["\r"]}


@cache
def codec(merges_line_ends):
    """Some tokenizers have a token for each character of a line end, and others join it with the indentation."""
    files = fake_tokenizer_files()
    tokenizer = Tokenizer.from_buffer(files["tokenizer.json"])
    tokenizer.add_tokens(["total_", *(["\n   ", "\r\n"] if merges_line_ends else [])])
    return TextCodec(files | {"tokenizer.json": tokenizer.to_str().encode()})


def text_with(line_ends, lines=LINES):
    return "".join(line + end for line, end in zip(lines, itertools.cycle(LINE_ENDS[line_ends])))


def predict(text, merges_line_ends=False, context_length=4096):
    return encode(codec(merges_line_ends), RequestTexts(prediction=text), context_length).prediction


@pytest.mark.parametrize("merges_line_ends", [False, True])
@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize(("given", "written"), [*itertools.product(LINE_ENDS, ["LF", "CRLF"]), ("mixed", "mixed")])
def test_other_line_ends_cost_few_rounds_and_no_accepted_tokens(given, written, is_edited, merges_line_ends):
    lines = [*LINES[:9], "pass", *LINES[14:]] if is_edited and written != "mixed" else LINES
    output = codec(merges_line_ends).encode(text_with(written, lines), special=False)
    exact, other = (predict(text_with(ends), merges_line_ends) for ends in (written, given))
    exact_rounds, other_rounds = (len(serve([1], output, each, steps=FLAT_STEPS).rounds) for each in (exact, other))
    assert other_rounds <= exact_rounds + 2
    assert other_rounds < len(LINES)
    exact_usage, other_usage = PredictionUsage(exact), PredictionUsage(other)
    exact_usage.extend(output)
    other_usage.extend(output)
    assert (other_usage.accepted, other_usage.rejected) == (exact_usage.accepted, exact_usage.rejected)


@pytest.mark.parametrize("written", ["LF", "CRLF"])
def test_no_draft_runs_into_the_next_variant(written):
    prediction = predict(text_with("mixed"))
    output = codec(False).encode(text_with(written), special=False)
    alignment = Alignment.of(prediction)
    for token in output[:-3]:
        alignment.feed(token)
    assert prediction[alignment.next_span(60)] == tuple(output[-3:])


def test_only_the_text_as_given_must_fit_and_be_counted():
    prediction = predict("a\n" * 50, context_length=100)
    assert PredictionUsage(prediction).rejected == 100
    assert PREDICTION_SEPARATOR not in predict("one line")


def test_an_older_draft_worker_sees_only_the_text_as_given():
    source = opening(prediction=predict(text_with("mixed")))
    message = wire.to_open(source)
    assert bytes(message.prediction[-3:]) == b"23\n"
    assert PREDICTION_SEPARATOR not in message.prediction
    assert wire.from_open(message).prediction == source.prediction
