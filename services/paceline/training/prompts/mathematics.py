"""Math: model-written templates of word problems, short questions, proofs and explanations."""

from collections.abc import Iterator, Sequence
from random import Random

from paceline.training.prompts import GeneratedConversation
from paceline.training.prompts.mixing import interleave, weighted_choice
from paceline.training.prompts.resources import load_templates, load_words
from paceline.training.prompts.templates import fill_templates

BOXED = "\nPlease reason step by step, and put your final answer within \\boxed{}."
"""The customary instruction for maths problems."""

_STORIES = ("math_shopping", "math_travel", "math_farm_kitchen", "math_people", "math_measures")
_STORY_SUFFIXES = (
    (15, BOXED),
    (1, "\nShow your reasoning."),
    (1, " Think step by step."),
    (1, "\nExplain your answer."),
    (2, ""),
)
_QUESTION_SUFFIXES = ((8, BOXED), (1, "\nThink step by step."), (5, ""))
_SPELL_PROBABILITY = 0.35


def conversations(rng: Random) -> Iterator[GeneratedConversation]:
    """Yield an endless stream of problems, five in six of which are word problems."""
    words = load_words("words_math")
    stories = fill_templates(rng, load_templates(*_STORIES), words, spell_probability=_SPELL_PROBABILITY)
    longer = fill_templates(rng, load_templates("math_longer"), words, spell_probability=_SPELL_PROBABILITY)
    questions = fill_templates(rng, load_templates("math_direct"), words)
    explanations = fill_templates(rng, load_templates("math_explain"), words)
    yield from interleave(
        rng,
        (10.0, _with_suffix(rng, stories, _STORY_SUFFIXES)),
        (5.0, _with_suffix(rng, longer, _STORY_SUFFIXES)),
        (2.5, _with_suffix(rng, questions, _QUESTION_SUFFIXES)),
        (0.5, _with_suffix(rng, explanations, ((1, ""),))),
    )


def _with_suffix(
    rng: Random, texts: Iterator[str], suffixes: Sequence[tuple[float, str]]
) -> Iterator[GeneratedConversation]:
    for text in texts:
        yield {"turns": [text + weighted_choice(rng, suffixes)]}
