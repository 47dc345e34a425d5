"""Finds conversations that resemble a prompt that a draft was trained or tuned on."""

import math
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice
from random import Random

from paceline.training.prompts import everyday

from bench.everyday.workload import SCREENING, TUNING, WARM_UP, Conversation
from bench.lib.machine import ROOT

MAX_SIMILARITY = 0.35
NUM_GENERATED = 6000  # the stream is endless, but by then it has used every written prompt
UNSPACED = "\u0e00-\u0e7f\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af"  # Thai, Japanese, Chinese and Korean


def _terms(text: str) -> set[str]:
    """Return the words, and pairs of characters in scripts whose words are not set apart."""
    return {*re.findall(rf"[^\W\d_{UNSPACED}]+", text.casefold()), *re.findall(rf"(?=([{UNSPACED}]{{2}}))", text)}


def _texts(user_turns: Sequence[str]) -> set[str]:
    """The opening counts by itself too, so that further turns cannot hide a copy."""
    return {user_turns[0], " ".join(user_turns)}


class Corpus:
    """Compares sets of terms by their cosine, with rare terms weighted more (inverse document frequency)."""

    def __init__(self, prompts: Iterable[str]) -> None:
        self._terms = {prompt: found for prompt in prompts if (found := _terms(prompt))}
        self._counts = Counter(term for found in self._terms.values() for term in found)
        self._weights = {prompt: self._weight(found) for prompt, found in self._terms.items()}

    def _weight(self, found: set[str]) -> float:
        return sum(math.log(len(self._terms) / (1 + self._counts[term])) ** 2 for term in found)

    def nearest(self, text: str) -> tuple[float, str]:
        own = _terms(text)
        weight = self._weight(own)
        return max(
            (self._weight(own & found) / math.sqrt(weight * self._weights[prompt]), prompt)
            for prompt, found in self._terms.items()
        )

    def resembling(self, conversation: Conversation) -> str:
        """Return the prompt that is too like a conversation, or an empty string."""
        similarity, prompt = max(map(self.nearest, _texts(conversation.turns[::2])))
        return prompt if similarity >= MAX_SIMILARITY else ""


def seen_prompts() -> Corpus:
    generated = islice(everyday.conversations(Random(0)), NUM_GENERATED)  # noqa: S311
    conversations: list[Sequence[str]] = [each["turns"] for each in generated]
    conversations += [each.turns[::2] for each in (*TUNING, *SCREENING, WARM_UP)]
    for file in (ROOT / "tools/general_draft/prompts").glob("*.txt"):
        lines = file.read_text(encoding="utf-8").splitlines()
        conversations += [line.split(" | ") for line in lines if not line.startswith("# ")]
    return Corpus({text for turns in conversations for text in _texts(turns)})
