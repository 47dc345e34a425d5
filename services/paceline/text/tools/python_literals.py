"""Streams the keyword arguments of a Python call as a JSON object.

A value is what ``ast.literal_eval`` makes of it. One that JSON cannot hold, such as bytes, a set or a dict with other
keys than strings, raises Mismatch, and so does any expression. Beyond Python, JSON's constants and raw line breaks in
strings are accepted, since chat templates write them.
"""

import math
import re
import unicodedata
from contextlib import suppress

from paceline.text.tools.literals import (
    AFTER_VALUE,
    BARE_KEY,
    BEFORE_VALUE,
    HEX_DIGITS,
    NUMBER,
    Container,
    LiteralReader,
    escaped,
    last_visible,
)
from paceline.text.tools.scanner import MAX_KEY_CHARS, MAX_TEXT_CHARS, Mismatch, Parse, Scanner, run_without

_CONSTANTS = {"True": "true", "False": "false", "None": "null", "true": "true", "false": "false", "null": "null"}
_ESCAPES = dict(zip("\\'\"abfnrtv", "\\'\"\a\b\f\n\r\t\v", strict=True))
_PREFIX = re.compile("[bBfFrRuU]*")
_OCTAL = re.compile("[0-7]*")


def string_start(scanner: Scanner) -> Parse[tuple[str, str] | None]:
    """Consume the start of a string if one is next. Return its prefix in lower case, and its quote."""
    start = scanner.position
    prefix = yield from scanner.span(_PREFIX, 2)
    quote = yield from scanner.take()
    if quote not in ("'", '"'):
        scanner.position = start
        return None
    is_triple = yield from scanner.accept(2 * quote)
    return prefix.lower(), 3 * quote if is_triple else quote


def string_follows(scanner: Scanner) -> Parse[bool]:
    start = scanner.position
    yield from scanner.space()
    found = yield from string_start(scanner)
    scanner.position = start
    return found is not None


class PythonReader(LiteralReader):
    """Reads ``(key=literal, …)``.

    Args:
        bare_quotes: A string may hold unescaped quotes around words, and apostrophes.
    """

    def __init__(self, scanner: Scanner, *, bare_quotes: bool) -> None:
        super().__init__(scanner)
        self._bare_quotes = bare_quotes

    def _repair(self) -> None:
        """Everything is converted, so there is nothing to keep as it was written."""

    def _enter(self, opener: str) -> None:
        if not self._open:
            self._open.append(Container(")", is_object=True))
            self._scanner.write("{")
            return
        hold = self._scanner.hold(MAX_TEXT_CHARS) if opener == "(" else None  # only a comma makes it a tuple
        super()._enter(opener)
        self._open[-1].hold = hold

    def _leave(self, container: Container, space: str, *, is_empty: bool) -> None:
        scanner = self._scanner
        if container.hold is not None:
            if container.has_comma or is_empty:
                scanner.release(container.hold)
            elif (text := scanner.withdraw(container.hold)) is not None:
                scanner.write(text.removeprefix("["))
                return
        super()._leave(container, space, is_empty=is_empty)

    def _comma(self, space: str) -> None:
        if hold := self._open[-1].hold:
            self._scanner.release(hold)
        self._scanner.write(f",{space}")

    def _key(self, container: Container) -> Parse[None]:
        if container.closer == ")":
            yield from self._bare_key(container, BARE_KEY, "=")
        elif (yield from string_follows(self._scanner)):
            yield from super()._key(container)
        else:
            raise Mismatch

    def _scalar(self, word: str) -> str:
        if word in _CONSTANTS:
            return _CONSTANTS[word]
        with suppress(ValueError, OverflowError):
            is_float = re.fullmatch(r"[-+]?[0-9_]*[.eE].*", word)
            number = float(word) if is_float else int(word, 0)
            if math.isfinite(number):
                return word if NUMBER.fullmatch(word) else repr(number)
        raise Mismatch

    def _string(self) -> Parse[bool]:
        """Read a string if one is next. Adjacent strings are one."""
        scanner = self._scanner
        start = yield from string_start(scanner)
        if start is None:
            return False
        scanner.write('"')
        while start is not None:
            yield from self._content(*start)
            yield from scanner.space()
            start = yield from string_start(scanner)
        scanner.write('"')
        return True

    def _content(self, prefix: str, quote: str) -> Parse[None]:
        """Read one string from after its opening quote."""
        scanner = self._scanner
        if prefix not in ("", "r", "u"):
            raise Mismatch
        plain = run_without(quote[0] + "\\\r")
        previous = ""
        num_bare_quotes = 0
        while (yield from scanner.peek()):
            start = scanner.position
            if text := scanner.available(plain):
                scanner.write(escaped(text))
            elif not (yield from scanner.accept(quote)):
                scanner.write((yield from self._special_character(prefix, quote)))
            elif (yield from self._is_bare(quote, previous, is_first=not num_bare_quotes)):
                num_bare_quotes += 1
                scanner.write(escaped(quote))
            elif quote == '"' and num_bare_quotes % 2:
                raise Mismatch
            else:
                scanner.write("")
                return
            previous = last_visible(scanner.since(start), previous)
        raise Mismatch

    def _is_bare(self, quote: str, previous: str, *, is_first: bool) -> Parse[bool]:
        """Return whether the quote just read is within its string. That is so only where Python has no reading."""
        scanner = self._scanner
        following = yield from scanner.peek_past_space()
        if not self._bare_quotes or len(quote) > 1 or not following or following in AFTER_VALUE:
            return False
        if is_first and ((yield from string_follows(scanner)) or not (yield from scanner.peek()).isalnum()):
            return False
        if previous in BEFORE_VALUE:
            raise Mismatch  # another string begins, so a quote or a comma is missing
        return True

    def _special_character(self, prefix: str, quote: str) -> Parse[str]:
        if not (yield from self._scanner.accept("\\")):
            char = yield from self._take_character() if len(quote) > 1 else self._scanner.take()
            return escaped(char)
        if prefix == "r":
            return escaped("\\" + (yield from self._take_character()))
        return (yield from self._escape(quote))

    def _take_character(self) -> Parse[str]:
        """Consume a character. Python reads every line ending as a line feed."""
        char = yield from self._scanner.take()
        if char != "\r":
            return char
        yield from self._scanner.accept("\n")
        return "\n"

    def _escape(self, quote: str) -> Parse[str]:
        scanner = self._scanner
        if digits := (yield from scanner.span(_OCTAL, 3)):
            return escaped(chr(int(digits, 8)))
        char = yield from self._take_character()
        if char in HEX_DIGITS:
            return (yield from self._code_point(HEX_DIGITS[char]))
        if char == "N":
            return escaped((yield from self._named_character()))
        if char == "\n":
            return ""
        return escaped(_ESCAPES.get(char, f"\\{char}"))

    def _named_character(self) -> Parse[str]:
        scanner = self._scanner
        name = yield from scanner.span(run_without("}"), MAX_KEY_CHARS)
        if name.startswith("{") and (yield from scanner.accept("}")):
            with suppress(KeyError):
                if len(char := unicodedata.lookup(name[1:])) == 1:
                    return char
        raise Mismatch
