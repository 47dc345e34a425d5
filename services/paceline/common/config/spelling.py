"""Finds the name that a user meant. Every command imports this at its start, so it must stay light."""

import difflib
from collections.abc import Collection, Sequence

_MAX_CHARS = 64  # of a word, since the comparison takes quadratic time
_MIN_CHARS = 3  # every shorter word resembles many others


def misspelt(word: str, names: Collection[str], min_similarity: float = 0.8) -> str | None:
    """Return the name of which ``word`` is a typo or an abbreviation. Case and separators do not count."""
    typed = letters_of(word)
    by_letters = {letters_of(name): name for name in names}
    matches = difflib.get_close_matches(typed, by_letters, n=1, cutoff=min_similarity)
    matches += [letters for letters in by_letters if len(typed) >= _MIN_CHARS and letters.startswith(typed)]
    return by_letters[matches[0]] if matches else None


def nearest(word: str, names: Collection[str]) -> str | None:
    """Like ``misspelt``, but settle for a resemblance. For a word that is certainly wrong."""
    return misspelt(word, names, min_similarity=0.7)


def either(names: Sequence[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} or {last}" if others else last


def letters_of(name: str) -> str:
    """Return the name's letters and digits in lower case, so that `maxTokens` matches `max_tokens`."""
    return "".join(filter(str.isalnum, name[:_MAX_CHARS].lower()))
