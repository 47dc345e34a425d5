"""The parser of chat output, without a cluster."""

import random

import pytest
from paceline.text.reasoning import ReasoningMarkers, ReasoningSplitter

from tests.acceptance.output_fuzz import check

THINK = ReasoningMarkers("<think>", "</think>")


def split(pieces, opened):
    splitter = ReasoningSplitter(THINK, opened=opened)
    parts = [*map(splitter.feed, pieces), splitter.finish()]
    return tuple("".join(texts) for texts in zip(*parts, strict=True))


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


def test_any_chunking_splits_like_the_whole():
    rng = random.Random(0)
    for _ in range(3000):
        pieces = rng.choices(["<think>", "</think>", "<", "/", "think>", "</thi", "\n", " ", "a"], k=rng.randrange(9))
        opened, text = rng.random() < 0.5, "".join(pieces)
        assert split(pieces, opened) == split(text, opened) == split([text], opened), pieces


def test_any_grouping_of_tokens_parses_like_the_whole():
    results = [check(seed) for seed in range(1500)]
    assert all(any(result[column] for result in results) for column in range(4)), "every kind of result occurs"
