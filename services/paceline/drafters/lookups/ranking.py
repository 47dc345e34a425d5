"""Chooses a draft from the occurrences of a text's last tokens, and grades its tokens.

The occurrences vote on each token, with weights that grow with their matches. Those that lose drop out. A *grade* is a
bucket of the token's estimated chance of acceptance, which ``auto`` calibrates. The constants are fitted to agents'
transcripts; see ``python -m bench lookups``.
"""

import math
from array import array
from bisect import bisect_left
from dataclasses import dataclass
from itertools import pairwise

from paceline.common.types.draft_tree import TOKEN_BYTES

GRADE_PRIORS = (0.05, 0.1, 0.16, 0.24, 0.33, 0.43, 0.54, 0.64, 0.73, 0.81, 0.87, 0.915, 0.95, 0.975, 0.99, 0.997)
_GRADE_EDGES = [(low + high) / 2 for low, high in pairwise(GRADE_PRIORS)]
LONGEST_MATCH = 255  # that is told apart from a longer one
MAX_COUNT = 4  # likewise, of occurrences
# The odds that a token follows again, where all occurrences agree on it:
ODDS = 0.3
ODDS_LENGTH_POWER = 1.25
ODDS_COUNT_POWER = 1.2
_TOKEN_BITS = 8 * TOKEN_BYTES


def grade(chance: float) -> int:
    return bisect_left(_GRADE_EDGES, chance)


def _chance(match_len: int, count: int) -> float:
    odds = ODDS * math.pow(match_len, ODDS_LENGTH_POWER) * math.pow(count, ODDS_COUNT_POWER)
    return odds / (1 + odds)


# By the number of occurrences, and then by the longest match.
_CHANCES = [[_chance(length, count) for length in range(LONGEST_MATCH + 1)] for count in range(MAX_COUNT + 1)]
_GRADES = [bytes(map(grade, chances)) for chances in _CHANCES]


@dataclass(slots=True)
class Vote:
    """The occurrences that are followed by the same tokens."""

    following: bytes  # packed token ids
    weight: float  # of all of them
    # Of the heaviest:
    evidence: int  # the length of a match that would be as convincing
    end: int  # the position after its match
    match_len: int
    in_history: bool
    count: int = 1


def elect(votes: list[Vote]) -> tuple[tuple[int, ...], bytes, Vote]:
    """Return the draft, its grades, and the vote that it follows. Votes have tokens, and come heaviest first."""
    grades = bytearray()
    while len(votes) > 1:
        start = TOKEN_BYTES * len(grades)
        by_token: dict[bytes, list[Vote]] = {}
        weights: dict[bytes, float] = {}
        for vote in votes:
            if token := vote.following[start : start + TOKEN_BYTES]:
                by_token.setdefault(token, []).append(vote)
                weights[token] = weights.get(token, 0.0) + vote.weight
        if not weights:
            break
        if len(weights) == 1:
            [votes] = by_token.values()
            _grade_agreed_tokens(votes, grades)
            continue
        token = max(weights, key=weights.__getitem__)
        votes = by_token[token]
        chance = _CHANCES[_count(votes)][min(LONGEST_MATCH, votes[0].evidence + len(grades))]
        grades.append(grade(chance * weights[token] / sum(weights.values())))
    _grade_agreed_tokens(votes[:1], grades)
    return tuple(array("I", votes[0].following)), bytes(grades), votes[0]


def _grade_agreed_tokens(votes: list[Vote], grades: bytearray) -> None:
    length = len(votes[0].following) // TOKEN_BYTES
    if len(votes) > 1:
        texts = [vote.following for vote in votes]
        first, last = min(texts), max(texts)  # whatever these two have in common, all have
        difference = int.from_bytes(first, "little") ^ int.from_bytes(last, "little")
        lowest_bit = (difference & -difference).bit_length() - 1
        length = len(first) // TOKEN_BYTES
        length = min(length, lowest_bit // _TOKEN_BITS) if difference else length
    if length > len(grades):
        by_length = _GRADES[_count(votes)]
        evidence = votes[0].evidence
        grades += by_length[evidence + len(grades) : evidence + length].ljust(length - len(grades), by_length[-1:])


def _count(votes: list[Vote]) -> int:
    return min(MAX_COUNT, votes[0].count if len(votes) == 1 else sum([vote.count for vote in votes]))
