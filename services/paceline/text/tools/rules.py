"""Collects the rules of a Lark grammar, and translates a format's patterns into them.

llguidance's lexer takes the longest match and never backtracks. Alternatives must therefore be cut into lexemes at the
same places, and free text must share a lexeme with the delimiter that ends it.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence

from paceline.text.lark import ANYTHING, escape, literal
from paceline.text.tools.syntax import fill, is_gap, split_pattern

GAP = r"/[ \n]{1,2}/?"
_PLACEHOLDERS = {"id": "/[A-Za-z0-9_-]{1,64}/", "index": "/[0-9]{1,6}/", "number": "/[0-9]{1,6}/"}


class Rules:
    """A grammar under construction. Equal rules are defined once.

    Args:
        token_ids: The id of each marker that is a single token, which a string literal would not match.
    """

    def __init__(self, markers: Sequence[str], token_ids: Mapping[str, int]) -> None:
        self._token_ids = {marker: token_ids[marker] for marker in markers if marker in token_ids}
        self._tokens = _any_of(self._token_ids)
        self._markers = _any_of(markers)
        self._names: dict[tuple[str, str], str] = {}
        self._lines: list[str] = []
        self.size = 0  # of the source, in characters
        self.work = 0  # in characters handled, so that callers can bound it

    def source(self, start: str) -> str:
        return "\n".join([f"start: {start}", *self._lines])

    def rule(self, body: str) -> str:
        return self._define("r", body, lambda: body)

    def recursive(self, key: str, build: Callable[[], str]) -> str:
        """Return the rule for ``key``, which ``build`` may itself ask for."""
        return self._define("v", key, build)

    def terminal(self, body: str) -> str:
        return self._define("T", body, lambda: body)

    def either(self, alternatives: Iterable[str]) -> str:
        return self.rule(" | ".join(dict.fromkeys(alternative or '""' for alternative in alternatives)))

    def pattern(self, pattern: str, **placeholders: str) -> str:
        """Return an expression for a pattern, given expressions for its placeholders."""
        known = _PLACEHOLDERS | placeholders
        stretches = re.split(r"\$(key|type|id|index|number)", pattern)
        parts = (known[text] if index % 2 else self._fixed(text) for index, text in enumerate(stretches) if text)
        return " ".join(parts)

    def ending_with(self, body: str, delimiter: str) -> str:
        """Return an expression for the terminal expression ``body`` and then a delimiter, which it must not contain."""
        text = self._tokens.split(delimiter)[0]
        lexeme = self.terminal(f"({body}) {literal(text)}" if text else body)
        return f"{lexeme} {self._fixed(delimiter.removeprefix(text))}".rstrip()

    def _fixed(self, pattern: str) -> str:
        symbols = []
        for part in split_pattern(pattern):
            if is_gap(part):
                symbols.append(literal(fill(part)) if part.endswith(" ") else GAP)
                continue
            for piece in self._tokens.split(part):
                if piece in self._token_ids:
                    symbols.append(f"<[{self._token_ids[piece]}]>")
                else:
                    symbols += map(literal, filter(None, self._markers.split(piece)))
        return self.rule(" ".join(symbols)) if symbols else ""

    def _define(self, prefix: str, key: str, build: Callable[[], str]) -> str:
        self.work += len(key)
        if (prefix, key) not in self._names:
            name = self._names[prefix, key] = f"{prefix}{len(self._names)}"
            self._lines.append(f"{name}: {build() or literal('')}")
            self.size += len(self._lines[-1])
        return self._names[prefix, key]


def through(text: str) -> str:
    """Return a regex for anything up to and including ``text``."""
    return ANYTHING + escape(text)


def not_starting_with(*regexes: str) -> str:
    """Return a terminal expression for text that begins with a match of none of the regexes.

    What follows a match is written as the complement of nothing. Unlike ``.*``, that includes invalid UTF-8, so the
    lexer sees at once that no text remains, instead of searching until it runs out of fuel.
    """
    return rf"~(/{'|'.join(dict.fromkeys(regexes))}/ (~/[^\s\S]/))"


def repeated(expression: str, least: int, most: int | None) -> str:
    if most is None:
        return f"({expression}){{{least},}}" if least else f"({expression})*"
    return f"({expression}){{{least},{most}}}" if most else ""


def _any_of(texts: Iterable[str]) -> re.Pattern[str]:
    return re.compile(f"({'|'.join(map(re.escape, sorted(texts, key=len, reverse=True))) or '(?!)'})")
