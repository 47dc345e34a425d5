"""Streams a literal as JSON. It may be JSON itself, which is kept as it is, or ``BareKeys``.

This also repairs the mistakes in JSON that have only one reading: raw line breaks in strings, single quotes, unquoted
keys, trailing commas, and Python's constants and tuples. Anything else, such as an unknown escape, raises Mismatch.
"""

import re
import sys
from dataclasses import dataclass, field
from functools import lru_cache
from json.encoder import encode_basestring

from paceline.text.tools.scanner import MAX_KEY_CHARS, MAX_TEXT_CHARS, Hold, Mismatch, Parse, Scanner, run_without

BEFORE_VALUE = frozenset("=:,[({")  # a quote that follows one of these may open a string
AFTER_VALUE = frozenset(",:)]}")  # a quote that one of these follows closes a string
NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
BARE_KEY = re.compile(r"""[^:=,{}()<"'\n]*""")
HEX_DIGITS = {"u": 4, "x": 2, "U": 8}
_MAX_DEPTH = 200
_MAX_NUMBER_CHARS = 4000  # Python refuses to convert much longer integers
_CLOSERS = {"{": "}", "[": "]", "(": ")"}
_CONSTANTS = ("true", "false", "null")
_SCALAR = re.compile(r"[A-Za-z0-9_.+-]*")
_IDENTIFIER = re.compile(r"[\w$.-]*")
_HEX = re.compile("[0-9A-Fa-f]*")
_CONTROL_CHARS = "".join(map(chr, range(32)))


def escaped(text: str) -> str:
    """Return text as it is written within a JSON string."""
    return encode_basestring(text)[1:-1]


def last_visible(text: str, previous: str) -> str:
    """Return the last character of ``text`` that is not whitespace, or else ``previous``."""
    return text.rstrip()[-1:] or previous


@dataclass(slots=True)
class Container:
    """An object or array that is being read."""

    closer: str
    is_object: bool
    has_comma: bool = False
    keys: set[str] = field(default_factory=set)  # those that were not quoted
    hold: Hold | None = None


class LiteralReader:
    """Reads one literal in JSON.

    From the first repair on, the output is held back. If the rest cannot be read, the caller can therefore pass on the
    whole literal as it was written. The last bracket is held too, since a client may act as soon as the JSON is valid.
    The caller releases the holds.

    Args:
        closing_tag: The literal stands between tags. It is held back only once a string runs into this one.
    """

    def __init__(self, scanner: Scanner, closing_tag: str = "") -> None:
        self.ends_with_members = False
        """Whether the last member is an object with several members. One of them may belong further out."""
        self._scanner = scanner
        self._closing_tag = closing_tag
        self._open: list[Container] = []
        self._hold: Hold | None = None

    @property
    def is_holding(self) -> bool:
        return self._scanner.is_held(self._hold)

    def read(self) -> Parse[None]:
        scanner = self._scanner
        while True:
            char = yield from scanner.peek()
            if char in _CLOSERS:
                if len(self._open) == _MAX_DEPTH:
                    raise Mismatch
                scanner.position += 1
                self._enter(char)
            elif not (yield from self._string()):
                word = yield from scanner.span(_SCALAR, _MAX_NUMBER_CHARS)
                scanner.write(self._scalar(word))
            if not (yield from self._to_next_value(is_first=char in _CLOSERS)):
                return

    def _hold_back(self) -> None:
        if not self.is_holding:
            self._hold = self._scanner.hold(MAX_TEXT_CHARS)

    def _repair(self) -> None:
        """Announce that what is written next differs from the input."""
        if not self._closing_tag:
            self._hold_back()

    # Objects and arrays

    def _enter(self, opener: str) -> None:
        if opener == "(":
            self._repair()
        self._open.append(Container(_CLOSERS[opener], is_object=opener == "{"))
        self._scanner.write("{" if opener == "{" else "[")

    def _leave(self, container: Container, space: str, *, is_empty: bool) -> None:
        if container.closer == ")" and not (container.is_object or container.has_comma or is_empty):
            raise Mismatch  # a value in parentheses is not a tuple
        if container.closer == ")":
            self._repair()
        if not self._open:
            self._hold_back()
        self._scanner.write(space + ("}" if container.is_object else "]"))

    def _to_next_value(self, *, is_first: bool) -> Parse[bool]:
        """Read closing brackets, a comma and a key. Return False if the literal is complete."""
        scanner = self._scanner
        while self._open:
            container = self._open[-1]
            scanner.write((yield from scanner.space()))
            has_comma = not is_first and (yield from scanner.accept(","))
            container.has_comma |= has_comma
            space = (yield from scanner.space()) if has_comma else ""
            if (yield from scanner.accept(container.closer)):
                if has_comma:
                    self._repair()
                self._leave(self._open.pop(), space, is_empty=is_first)
                is_first = False
                continue
            if has_comma:
                self._comma(space)
            elif not is_first:
                raise Mismatch
            if container.is_object:
                yield from self._key(container)
            return True
        return False

    def _comma(self, space: str) -> None:
        if all(container.is_object for container in self._open):
            self.ends_with_members = len(self._open) > 1
        self._scanner.write(f",{space}")

    def _key(self, container: Container) -> Parse[None]:
        scanner = self._scanner
        if (yield from self._string()):
            before = yield from scanner.space()
            if not (yield from scanner.accept(":")):
                raise Mismatch
            after = yield from scanner.space()
            scanner.write(f"{before}:{after}")
        else:
            self._repair()
            yield from self._bare_key(container, self._bare_key_run(), ":")

    def _bare_key_run(self) -> re.Pattern[str]:
        return _IDENTIFIER

    def _bare_key(self, container: Container, run: re.Pattern[str], separator: str) -> Parse[None]:
        scanner = self._scanner
        key = (yield from scanner.span(run, MAX_KEY_CHARS)).strip()
        if not key or key in container.keys:
            raise Mismatch
        container.keys.add(key)
        yield from scanner.expect(separator)
        yield from scanner.space()
        scanner.write(f'"{escaped(key)}": ')

    # Values

    def _scalar(self, word: str) -> str:
        if word in _CONSTANTS or NUMBER.fullmatch(word):
            return word
        constant = "null" if word == "None" else word.lower()
        if constant not in _CONSTANTS:
            raise Mismatch
        self._repair()
        return constant

    def _string(self) -> Parse[bool]:
        """Read a string if one is next."""
        scanner = self._scanner
        quote = yield from scanner.peek()
        if quote not in ("'", '"'):
            return False
        if quote == "'":
            self._repair()
        scanner.position += 1
        scanner.write('"')
        plain = _plain_run(self._closing_tag[:1] + quote)
        while True:
            if text := scanner.available(plain):
                scanner.write(text)
            elif not (yield from scanner.peek()):
                raise Mismatch
            elif (yield from scanner.accept(quote)):
                break
            else:
                scanner.write((yield from self._character(quote)))
        if quote == "'":
            self._repair()
        scanner.write('"')
        return True

    def _character(self, quote: str) -> Parse[str]:
        """Read one character of a string, or one escape, and return it as JSON."""
        scanner = self._scanner
        if self._closing_tag and (yield from scanner.sees_text(self._closing_tag)):
            self._hold_back()
        start = scanner.position
        char = yield from scanner.take()
        text = (yield from self._escape(quote)) if char == "\\" else escaped(char)
        if text != scanner.since(start):
            self._repair()
        return text

    def _escape(self, quote: str) -> Parse[str]:
        """Read what follows a backslash. Between single quotes, the escapes are those that Python prints."""
        char = yield from self._scanner.take()
        if char and char in '"\\bfnrt':
            return f"\\{char}"
        if char == "u" or (quote == "'" and char in HEX_DIGITS):
            return (yield from self._code_point(HEX_DIGITS[char]))
        if quote == "'" and char == "'":
            return char
        if quote == '"' and char == "/":
            return "\\/"
        raise Mismatch

    def _code_point(self, num_digits: int) -> Parse[str]:
        digits = yield from self._scanner.span(_HEX, num_digits)
        if len(digits) < num_digits or (code := int(digits, 16)) > sys.maxunicode:
            raise Mismatch
        return chr(code) if code >> 16 else f"\\u{digits[-4:]:0>4}"


class BareKeysReader(LiteralReader):
    """Reads one literal whose keys are not quoted, and whose strings stand unescaped between two ``quote``."""

    def __init__(self, scanner: Scanner, quote: str) -> None:
        super().__init__(scanner)
        self._quote = quote

    def _repair(self) -> None:
        """Everything is converted, so there is nothing to keep as it was written."""

    def _comma(self, space: str) -> None:
        self._scanner.write(", ")

    def _bare_key_run(self) -> re.Pattern[str]:
        return BARE_KEY

    def _escape(self, quote: str) -> Parse[str]:
        raise Mismatch  # between ordinary quotes, a backslash may be an escape or, as usual here, itself

    def _string(self) -> Parse[bool]:
        scanner, quote = self._scanner, self._quote
        if not (yield from scanner.accept(quote)):
            return (yield from super()._string())
        scanner.write('"')
        plain = run_without(quote[0])
        previous = ""
        while (yield from scanner.peek()):
            start = scanner.position
            if (yield from scanner.accept(quote)):
                following = yield from scanner.peek_past_space()
                if not following or following in AFTER_VALUE:
                    scanner.write('"')
                    return True
                if previous in BEFORE_VALUE or (yield from scanner.sees(quote)) is not None:
                    raise Mismatch  # another string begins, so a quote or a comma is missing
            elif not scanner.available(plain):
                scanner.position += 1
            previous = last_visible(scanner.since(start), previous)
            scanner.write(escaped(scanner.since(start)))
        raise Mismatch


@lru_cache(maxsize=16)
def _plain_run(stops: str) -> re.Pattern[str]:
    """Return a pattern for the characters that a JSON string holds as they are, other than ``stops``."""
    return run_without(f'{stops}"\\{_CONTROL_CHARS}')
