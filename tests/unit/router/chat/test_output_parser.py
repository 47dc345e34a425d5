"""The parser of chat output, without a cluster."""

import json
import random

import pytest
from paceline.text.chat_output import ChatOutputParser, OutputSpec
from paceline.text.codec import TextCodec
from paceline.text.reasoning import MARKERS, Block
from paceline.text.reasoning_splitter import Kind, ReasoningSplitter
from paceline.text.tools.formats import FORMATS

from tests.acceptance.output_fuzz import check
from tests.support.scripted_model import tokenizer_files


def split(pieces, opened, name="think"):
    splitter = ReasoningSplitter(MARKERS[name], Block.OPEN if opened else Block.ABSENT)
    parts = [part for piece in pieces for part in splitter.feed(piece)] + splitter.finish()
    assert "".join(text for _, text in parts) == "".join(pieces)
    return tuple("".join(text for kind, text in parts if kind is wanted) for wanted in (Kind.REASONING, Kind.CONTENT))


@pytest.mark.parametrize(
    ("text", "opened", "reasoning", "content"),
    [
        ("<think>\na\n\nb\n</think>\n\n  c\n", False, "a\n\nb", "  c\n"),
        ("\n<think></think>c", False, "", "c"),
        ("a</think>c</think><think>", True, "a", "c</think><think>"),
        ("<think>\na</think>c", True, "a", "c"),
        ("<think>a</thi", False, "a</thi", ""),
        ("<thi", False, "", "<thi"),
        ("\n Use <think>a</think>", False, "", "\n Use <think>a</think>"),
        (" " * 99 + "<think>a", False, "", " " * 99 + "<think>a"),
    ],
)
def test_reasoning_is_split_from_content(text, opened, reasoning, content):
    assert split([text], opened) == split(text, opened) == (reasoning, content)


@pytest.mark.parametrize("name", MARKERS)
def test_any_chunking_splits_like_the_whole(name):
    rng, entry = random.Random(0), MARKERS[name]
    markers = [entry.start, entry.end, *entry.dropped]
    halves = [half for marker in markers for half in (marker[:4], marker[4:])]
    fragments = [*markers * 3, *halves, *sorted(entry.tags), " to=functions.f", "<", "\n", "\n\n", " ", "a"]
    for _ in range(3000 if name == "think" else 300):
        pieces = rng.choices(fragments, k=rng.randrange(9))
        opened, text = rng.random() < 0.5, "".join(pieces)
        assert split(pieces, opened, name) == split(text, opened, name) == split([text], opened, name), pieces


def test_any_grouping_of_tokens_parses_like_the_whole():
    results = [check(seed) for seed in range(1500)]
    assert all(any(result[column] for result in results) for column in range(4)), "every kind of result occurs"


def calls_in(text, family="hermes", *, ended_turn=True, **options):
    """Return the complete calls in an output that may have reasoning, with their parsed arguments."""
    codec = TextCodec(tokenizer_files("", ()))
    spec = OutputSpec(MARKERS["think"], tools={"ls": {}}, tool_format=family, **options)
    parser = ChatOutputParser(spec, codec.detokenizer(special=True), block=Block.ABSENT, session_id="s")
    parser.feed(codec.encode(text))
    parser.finish(ended_turn=ended_turn)
    return [(call.name, json.loads(call.arguments)) for call in parser.complete_calls]


@pytest.mark.parametrize("before", ["", "<think>Hm.</think>", "<think>Hm. "])
def test_a_call_to_an_undeclared_tool_is_delivered_if_that_is_asked_for(before):
    text = before + FORMATS["hermes"].write([("nope", "{}"), ("ls", "{}")])
    assert calls_in(text) == calls_in(text, max_calls=1) == [("ls", {})]
    assert calls_in(text, undeclared_calls=True) == [("nope", {}), ("ls", {})]
    assert calls_in(text, undeclared_calls=True, max_calls=1) == [("nope", {})]


@pytest.mark.parametrize("family", ["hermes", "qwen3_coder", "glm", "kimi_k2"])
def test_only_the_last_call_in_unclosed_reasoning_is_meant(family):
    considered, meant = (FORMATS[family].write([(name, '{"a": "b"}')]) for name in ("nope", "ls"))
    assert calls_in(f"<think>{considered} No. {meant}", family, undeclared_calls=True) == [("ls", {"a": "b"})]


@pytest.mark.parametrize(
    ("family", "text"),
    [
        ("hermes", '<tool_call>{"arguments": {"a": "<|im_start|>"}, "name": "ls"}</tool_call>'),
        ("hermes", '<think><tool_call>{"name": "ls", "arguments": {"a": "<|im_start|>"}}</tool_call>'),
        ("llama", '[ls(a="<|im_start|>")]'),
    ],
)
def test_special_tokens_stay_in_arguments_that_are_held_back(family, text):
    assert calls_in(text, family) == [("ls", {"a": "<|im_start|>"})]


def test_a_missing_tag_is_not_assumed_in_an_output_that_was_cut_off():
    text = "<tool_call>\n<function=ls>\n<parameter=a>\nb\n</function>\n</tool_call>"
    assert calls_in(text, "qwen3_coder") == [("ls", {"a": "b"})]
    assert calls_in(text, "qwen3_coder", ended_turn=False) == []
