"""Structured tasks from model-written templates: extraction into JSON and tables, rewriting, and short writing."""

from collections.abc import Iterator, Sequence
from random import Random

from paceline.training.prompts import GeneratedConversation
from paceline.training.prompts.mixing import interleave
from paceline.training.prompts.resources import load_templates, load_words
from paceline.training.prompts.templates import fill_templates

_FOLLOW_UP_PROBABILITY = 0.15
_EXTRACT_FOLLOW_UPS = (
    "Now give the same as a markdown table.",
    "Now write it as JSON with an indent of two spaces.",
    "How sure are you? Check your answer against the text.",
    "Now say the same in one full sentence.",
    "Which part of the text did you take that from?",
)
_REWRITE_FOLLOW_UPS = (
    "Make it shorter.",
    "Now make it sound more formal.",
    "What did you change, and why? Answer with a list.",
    "Give me a second version.",
    "Write it again in simpler words.",
)
_WRITE_FOLLOW_UPS = (
    "Make it half as long.",
    "Turn that into a table.",
    "Rewrite it for a ten-year-old.",
    "Add one more example.",
    "Now do the same in a more cheerful tone.",
    "Summarize your answer in one sentence.",
)


def conversations(rng: Random) -> Iterator[GeneratedConversation]:
    yield from interleave(
        rng,
        (1.0, _with_follow_ups(rng, "other_extract", _EXTRACT_FOLLOW_UPS)),
        (1.0, _with_follow_ups(rng, "other_rewrite", _REWRITE_FOLLOW_UPS)),
        (1.0, _with_follow_ups(rng, "other_write", _WRITE_FOLLOW_UPS)),
    )


def _with_follow_ups(rng: Random, name: str, follow_ups: Sequence[str]) -> Iterator[GeneratedConversation]:
    for text in fill_templates(rng, load_templates(name), load_words("words_other", "words_math")):
        turns = [text]
        if rng.random() < _FOLLOW_UP_PROBABILITY:
            turns.append(rng.choice(follow_ups))
        yield {"turns": turns}
