"""Tokenises a long text in overlapping windows, because the library takes up to 500 bytes for each token of one call.

Only a window's edges can differ from the tokens of the whole text. Two windows are therefore joined in the middle of
their overlap, where both must have the same tokens and words. Words are tokenised independently, so a join between two
is exact. With BPE so is one within a word, since a sequence is its text's encoding if each pair of neighbours is.
"""

from bisect import bisect_left

from tokenizers import Tokenizer
from tokenizers.models import BPE

WINDOW_CHARACTERS = 32_768
OVERLAP_CHARACTERS = 1024
MAX_WHOLE_TOKENS = 1 << 20  # more would not fit in a router's memory
UNMERGED_CHARACTER = "\x01"  # vocabularies do not join it to the text that follows


class _Window:
    """The tokens of ``text[start:end]``. Positions are those of the whole text."""

    def __init__(self, tokenizer: Tokenizer, text: str, start: int, end: int) -> None:
        lead = UNMERGED_CHARACTER if start else ""  # takes the space that some tokenizers put before a text
        self._encoding = tokenizer.encode(lead + text[start:end], add_special_tokens=False)
        self._origin = start - len(lead)
        self.ids: list[int] = self._encoding.ids
        self.end = min(end, len(text))

    def position(self, index: int) -> int:
        return self._origin + int(self._encoding.token_to_chars(index)[0])

    def index(self, position: int) -> int:
        """Return the first token that starts at or after a position."""
        return bisect_left(range(len(self.ids)), position, key=self.position)

    def starts_word(self, index: int) -> bool:
        return not index or self._encoding.token_to_word(index) != self._encoding.token_to_word(index - 1)

    def covers_word(self, position: int) -> bool:
        """Whether the tokens reach the end of the word there. Dropping an unknown character shifts their positions."""
        word = self._encoding.token_to_word(self.index(position))
        after = self._encoding.word_to_tokens(word)[1]
        end = self.position(after) if after < len(self.ids) else self.end
        return self._origin + int(self._encoding.word_to_chars(word)[1]) == end

    def between(self, start: int, end: int) -> list[tuple[int, int, bool]]:
        indices = range(self.index(start), self.index(end))
        return [(self.ids[index], self.position(index), self.starts_word(index)) for index in indices]

    def boundary(self, start: int, end: int) -> int:
        """Return where a word starts, or else a token, so that the next window divides a long run in the same way."""
        tokens = self.between(start, end)
        return max(tokens, key=lambda token: token[2])[1] if tokens else start


def encode_in_windows(
    tokenizer: Tokenizer,
    text: str,
    max_tokens: int,
    *,
    size: int = WINDOW_CHARACTERS,
    overlap: int = OVERLAP_CHARACTERS,
) -> list[int]:
    """Return a text's tokens, without adding special ones. It may stop once there are more than ``max_tokens``."""
    tokens: list[int] = []
    window, first, is_exact = _Window(tokenizer, text, 0, size), 0, True
    quarter = overlap // 4
    while window.end < len(text):
        start = window.boundary(window.end - overlap, window.end - 3 * quarter)
        following = _Window(tokenizer, text, start, start + size)
        middle = window.end - 2 * quarter
        shared = window.between(middle, middle + quarter)
        agree = bool(shared) and shared == following.between(middle, middle + quarter)
        is_exact &= agree and not text[middle : window.end].isspace()  # its words depend on how whitespace ends
        if is_exact and not any(starts_word for *_, starts_word in shared):
            is_exact = isinstance(tokenizer.model, BPE) and window.covers_word(middle) and following.covers_word(middle)
        join = middle if agree else start
        tokens += window.ids[first : window.index(join)]
        if len(tokens) > max_tokens:
            return tokens
        window, first = following, following.index(join)
    tokens += window.ids[first:]
    if is_exact or len(tokens) > MAX_WHOLE_TOKENS:
        return tokens
    return list(tokenizer.encode(text, add_special_tokens=False).ids)
