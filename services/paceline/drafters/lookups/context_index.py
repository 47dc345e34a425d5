"""One session's prompt and output, searchable by the preceding tokens.

An agent sends its whole conversation in every turn, and writes little. So nothing is built: each search scans the
tokens, which takes microseconds, whereas a hash table would take a thousand scans to build.
"""

from array import array
from collections.abc import Sequence

import numpy as np

from paceline.common.types.draft_tree import TOKEN_BYTES
from paceline.drafters.lookups.occurrences import BOUNDARY, MAX_MATCH_TOKENS, Suffix, until_boundary

WINDOW_TOKENS = 65_536  # older tokens are dropped, which bounds memory and time
GROWTH_TOKENS = 2048
MAX_CANDIDATES = 3  # more gain nothing


class ContextIndex:
    """The buffer holds the rewritten prompt, a boundary, and the end of the text.

    Args:
        min_n: the shortest match.
        max_n: occurrences that match this many tokens are not searched for longer matches, except the latest.
    """

    def __init__(self, rewritten: Sequence[int], min_n: int, max_n: int, window: int = WINDOW_TOKENS) -> None:
        self._min_n = min(min_n, MAX_MATCH_TOKENS)
        self._max_n = max_n
        self._window = window
        self._array = np.full(MAX_MATCH_TOKENS + len(rewritten) + 1, BOUNDARY, np.uint32)
        self._array[MAX_MATCH_TOKENS:-1] = array("I", rewritten)
        self.tokens = self._array.data
        self.text_start = self.size = len(self._array)
        self.text_len = 0  # tokens seen

    def extend(self, text: Sequence[int], length: int) -> None:
        """Add ``text[self.text_len : length]``. Positions change if the window moves."""
        if self.size + length - self.text_len > len(self._array):
            kept = min(length, self._window)
            room = np.full(kept + min(GROWTH_TOKENS, self._window), BOUNDARY, np.uint32)
            self._array = np.concatenate((self._array[: self.text_start], room))
            self.tokens = self._array.data
            self.size = self.text_start
            self.text_len = length - kept
        added = array("I", text[self.text_len : length])
        self.tokens[self.size : self.size + len(added)] = added
        self.size += len(added)
        self.text_len += len(added)

    def find(self, suffix: Suffix) -> set[int]:
        """Return the ends of the occurrences that are worth comparing: the latest of the longest matches."""
        tokens = self._array
        (lasts,) = (tokens[: self.size - 1] == suffix.tokens[-1]).nonzero()
        shorter = lasts[:0]
        for n in range(2, min(self._max_n, len(suffix.tokens)) + 1):
            if len(lasts) <= MAX_CANDIDATES and n > self._min_n:
                break
            shorter = lasts if n > self._min_n else shorter
            lasts = lasts[tokens.take(lasts - (n - 1)) == suffix.tokens[-n]]
        latest = lasts[-MAX_CANDIDATES:].tolist()
        if len(latest) < MAX_CANDIDATES:
            latest += shorter[len(latest) - MAX_CANDIDATES :].tolist()
        return {last + 1 for last in latest}

    def following(self, end: int, count: int) -> bytes:
        """Return up to ``count`` packed tokens. Past the end of the text they repeat, so "abab" continues as "ab…"."""
        packed = self.tokens[end : min(end + count, self.size)].tobytes()
        if end < self.text_start:
            return until_boundary(packed)
        if end + count <= self.size or not packed:
            return packed
        return (packed * (1 + count // (self.size - end)))[: TOKEN_BYTES * count]
