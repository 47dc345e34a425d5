"""Translates a JSON schema's ``pattern`` and ``format`` into regexes that match a whole unescaped string."""

import re
from collections.abc import Mapping

from paceline.common.types.params import Grammar, GrammarKind
from paceline.text.lark import ANYTHING, embed

_DAY = "(0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31"
_LEAP_YEAR = "[0-9]{2}(0[48]|[2468][048]|[13579][26])|([02468][048]|[13579][26])00"
_DATE = f"([0-9]{{4}}-({_DAY})|({_LEAP_YEAR})-02-29)"
_MINUTE = "([01][0-9]|2[0-3]):[0-5][0-9]"
_TIME = rf"{_MINUTE}:[0-5][0-9](\.[0-9]{{1,9}})?(Z|[+-]{_MINUTE})"
_OCTET = "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_LABEL = "[A-Za-z0-9]+(-+[A-Za-z0-9]+)*"
FORMAT_REGEXES: Mapping[str, str] = {
    "date": _DATE,
    "time": _TIME,
    "date-time": f"{_DATE}T{_TIME}",
    "email": rf"[A-Za-z0-9_%+'-]+(\.[A-Za-z0-9_%+'-]+)*@{_LABEL}(\.{_LABEL})*",
    "ipv4": rf"{_OCTET}(\.{_OCTET}){{3}}",
    "uuid": "[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}",
}
_ATOM = re.compile(r"\\.|\[(?:\\.|[^]\\])*\]?|.", re.DOTALL)
_ASCII_CLASSES = {r"\d": "[0-9]", r"\D": "[^0-9]", r"\w": "[A-Za-z0-9_]", r"\W": "[^A-Za-z0-9_]"}


def pattern_terminal(pattern: str) -> str | None:
    """Return a Lark regex for the strings in which ``pattern`` is found, or None if it has anchors within groups."""
    alternatives: list[list[str]] = [[]]
    depth = 0
    for atom in _ATOM.findall(pattern):
        depth += (atom == "(") - (atom == ")")
        if depth < 0:
            return None
        if atom == "|" and not depth:
            alternatives.append([])
        else:
            alternatives[-1].append(atom)
    regexes = []
    for atoms in alternatives:
        after_start = atoms[1:] if atoms[:1] == ["^"] else [ANYTHING, *atoms]
        whole = after_start[:-1] if atoms[-1:] == ["$"] else [*after_start, ANYTHING]
        if "^" in whole or "$" in whole:
            return None
        regexes.append("".join(whole))
    regex = re.sub(r"\\.", lambda match: _ASCII_CLASSES.get(match[0], match[0]), "|".join(regexes))
    return embed(Grammar(GrammarKind.REGEX, f"({regex})"))
