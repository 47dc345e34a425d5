"""The scorer interface, and the scorers that compare an answer with a reference. All functions are pure.

score = numeric(final_answer(completion), reference)
"""

import unicodedata
from collections.abc import Callable

from paceline.scoring.numbers import final_number
from paceline.text.reasoning import MARKERS

Scorer = Callable[[str, str | None], float]
"""Takes an answer and its reference, if there is one. Returns a score from 0 (wrong) to 1 (right)."""


def final_answer(completion: str) -> str:
    """Return a completion without its reasoning and surrounding white space. Unfinished reasoning has no answer."""
    text = completion.strip()
    for markers in MARKERS.values():
        reasoning, closed, answer = text.partition(markers.end + markers.next_message + markers.answer_start)
        # A chat template may open the block in the prompt. A block that opens later is part of the answer.
        if closed and reasoning.find(markers.start) <= 0:
            for marker in markers.dropped:
                answer = answer.replace(marker, "")
            return answer.strip()
        if text.startswith(markers.start):
            return ""
    return text


def exact(answer: str, reference: str | None) -> float:
    """Score 1 if the texts are equal, apart from surrounding white space, line ends and Unicode normalisation."""
    return float(reference is not None and _normalised(answer) == _normalised(reference))


def numeric(answer: str, reference: str | None) -> float:
    """Score 1 if both texts have the same final number."""
    expected = final_number(reference or "")
    return float(expected is not None and final_number(answer) == expected)


def _normalised(text: str) -> str:
    return unicodedata.normalize("NFC", text).replace("\r\n", "\n").strip()
