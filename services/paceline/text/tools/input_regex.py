"""Rewrites the regexes of a custom tool's grammar, so that they match a text as it is written in a call.

llguidance escapes a regex for JSON only in a schema's ``pattern``, which cannot be a part of a larger grammar.
"""

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Annotated

from pydantic import StringConstraints, TypeAdapter, ValidationError
from pydantic_core import SchemaError

from paceline.text.tools.syntax import to_json

_ESCAPE = r"\\(?:[xuUpP]\{[^}]*\}|x..|u.{4}|U.{8}|[pP].|.)"
_PIECE = re.compile(
    rf"\(\?(?P<flags>[a-zA-Z]*(?:-[a-zA-Z]+)?)[:)]|\(\?P?<\w+>|\(\?|\{{ *\d+ *(?:, *\d* *)?\}}|{_ESCAPE}|.", re.DOTALL
)
_CLASS_PIECE = re.compile(r"\[\^?\]?|\\.|.", re.DOTALL)
_STARTS, _ENDS = ("^", r"\A"), ("$", r"\z", r"\Z")
_ASSERTIONS = (*_STARTS, *_ENDS, "(?", r"\b", r"\B", r"\<", r"\>")
_NEED_ESCAPES = '"\\' + "".join(map(chr, range(0x20)))
_UNESCAPED = r'[^"\\\x00-\x1F]'


class BadGrammar(Exception):
    """A custom tool's grammar is malformed, or uses something that cannot be enforced."""


def literal_regex(text: str) -> str:
    return "".join(rf"\x{ord(char):02X}" if char.isascii() and not char.isalnum() else char for char in text)


def whole_regex(regex: str, *, in_json: bool) -> str:
    """Return a regex without anchors for the texts that match as a whole. Raises BadGrammar.

    Args:
        in_json: It matches their escaped form, between the quotes of a JSON string.
    """
    written = []
    scopes = [frozenset[str]()]  # the flags of each open group
    at_start, at_end = True, False  # of a top-level alternative
    for piece, flags in _pieces(regex, scopes):
        if piece in _STARTS and at_start:
            continue
        if piece in _ENDS and len(scopes) == 1:
            at_end = True
            continue
        is_alternative = piece == "|" and len(scopes) == 1
        if piece in _ASSERTIONS or (at_end and not is_alternative):
            raise BadGrammar("a regex has a look-around, a word boundary, or an anchor that is not at its start or end")
        at_start, at_end = is_alternative or (at_start and piece[0] == "(" and piece[-1] == ")"), False
        if flags is None:
            written.append(piece)
        else:
            escaped = _in_json(piece, "".join(sorted(flags & {"i", "s"})))  # this also checks the syntax
            written.append(escaped if in_json else piece)
    if len(scopes) != 1:
        raise BadGrammar("a regex has an unclosed group")
    return "".join(written)


def _pieces(regex: str, scopes: list[frozenset[str]]) -> Iterator[tuple[str, frozenset[str] | None]]:
    """Yield each operator with None, and each pattern of one character with its flags. Updates ``scopes``."""
    position = 0
    while match := _PIECE.match(regex, position):
        piece = regex[position : _class_end(regex, position)] if match[0] == "[" else match[0]
        position += len(piece)
        if match["flags"] is not None:
            on, _, off = match["flags"].partition("-")
            if set(on) - set("imsuU") or "u" in off:
                raise BadGrammar(f"a regex has the unsupported flags {match['flags']}")
            flags = (scopes[-1] if piece[-1] == ":" else scopes.pop()).union(on).difference(off)
            scopes.append(flags)
        elif piece[0] == "(":
            scopes.append(scopes[-1])
            piece = piece if piece == "(?" else "("  # a name may occur only once
        elif piece == ")":
            scopes.pop()
            if not scopes:
                raise BadGrammar("a regex has an unopened group")
        yield piece, None if piece[0] in "()|*+?{" else scopes[-1]


def _class_end(regex: str, start: int) -> int:
    depth = 0
    for match in _CLASS_PIECE.finditer(regex, start):
        depth += (match[0][0] == "[") - (match[0] == "]")
        if not depth:
            return match.end()
    raise BadGrammar("a regex has an unclosed character class")


@lru_cache(maxsize=1024)
def _in_json(atom: str, flags: str) -> str:
    """Return a regex for the JSON forms of the characters that an atom matches."""
    if len(atom) == 1 and atom not in _NEED_ESCAPES + ".":
        return atom
    members = atom if atom[0] in "[\\" else f"[{literal_regex(atom)}]"
    if atom == ".":
        members = r"[\s\S]" if "s" in flags else r"[^\n]"
    escapes = [to_json(char)[2:-1] for char in _matching(members, _NEED_ESCAPES)]
    if not escapes:
        return atom
    endings: dict[str, str] = {}
    for escape in escapes:
        endings[escape[:-1]] = endings.get(escape[:-1], "") + literal_regex(escape[-1])
    forms = "|".join(f"{beginning}[{last}]" for beginning, last in endings.items())
    return rf"(?:[{members}&&{_UNESCAPED}]|(?-i:\\(?:{forms})))"


def _matching(members: str, characters: str) -> Iterator[str]:
    """Yield the ASCII characters that are in a class. pydantic has the same regex syntax as llguidance, Rust's."""
    try:
        matcher = TypeAdapter[str](Annotated[str, StringConstraints(pattern=rf"[{members}&&[\x00-\x7F]]")])
    except SchemaError:
        raise BadGrammar(f"a regex has the invalid part {members[:40]}") from None
    for character in characters:
        try:
            yield matcher.validate_python(character)
        except ValidationError:
            continue
