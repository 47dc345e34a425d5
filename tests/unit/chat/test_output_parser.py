"""The parser of chat output, without a cluster."""

import random

import pytest
from paceline.text.reasoning import MARKERS, Block
from paceline.text.reasoning_splitter import Kind, ReasoningSplitter

from tests.acceptance.output_fuzz import check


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
