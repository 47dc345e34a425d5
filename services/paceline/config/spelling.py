"""Finds the name that a user meant. Every command imports this at its start, so it must stay light."""

import difflib
from collections.abc import Collection, Sequence

_MAX_CHARS = 64  # of a word, since the comparison takes quadratic time
_MIN_CHARS = 3  # every shorter word is one edit away from many others
_MAX_EDITS = 3
_MIN_SIMILARITY = 0.7


def misspelt(word: str, names: Collection[str]) -> str | None:
    """Return the name of which ``word`` is a slip of the keys or an abbreviation. Case and separators do not count."""
    typed = _letters(word)
    edits = {name: _edit_distance(typed, _letters(name)) for name in names}
    allowed = 0 if len(typed) < _MIN_CHARS else min(max(1, (len(typed) + 1) // 5), _MAX_EDITS)
    close = [name for name in names if edits[name] <= allowed]
    completions = [name for name in names if len(typed) >= _MIN_CHARS and _letters(name).startswith(typed)]
    return min(close or completions, key=edits.__getitem__, default=None)


def nearest(word: str, names: Collection[str]) -> str | None:
    """Like ``misspelt``, but settle for a resemblance. For a word that is certainly wrong."""
    if name := misspelt(word, names):
        return name
    typed = _letters(word)
    by_letters = {_letters(name): name for name in names}
    similar = difflib.get_close_matches(typed, by_letters, n=1, cutoff=_MIN_SIMILARITY)
    endings = [letters for letters in by_letters if len(typed) >= _MIN_CHARS and letters.endswith(typed)]
    return next((by_letters[letters] for letters in (*similar, *endings)), None)


def either(names: Sequence[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} or {last}" if others else last


def _letters(name: str) -> str:
    return "".join(filter(str.isalnum, name[:_MAX_CHARS].lower()))


def _edit_distance(first: str, second: str) -> int:
    """Count insertions, deletions, replacements and swaps of neighbours. difflib ranks a swap in a short word low."""
    rows = [list(range(len(second) + 1))]
    for i, char in enumerate(first, start=1):
        row = [i]
        for j, other in enumerate(second, start=1):
            edits = min(rows[-1][j] + 1, row[-1] + 1, rows[-1][j - 1] + (char != other))
            if i > 1 and j > 1 and (first[i - 2], char) == (other, second[j - 2]):
                edits = min(edits, rows[-2][j - 2] + 1)
            row.append(edits)
        rows.append(row)
    return rows[-1][-1]
