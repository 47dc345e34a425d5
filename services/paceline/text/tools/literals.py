"""Streams a literal as JSON. It may be JSON itself, which is kept as it is, a Python literal, or ``BareKeys``.

This also repairs the mistakes in JSON that have only one reading: raw line breaks and unknown escapes in strings,
single quotes, unquoted keys, Python's constants and trailing commas. Anything else raises Mismatch.
"""

from __future__ import annotations

import math
import re
import sys
from json.encoder import encode_basestring

from paceline.text.tools.scanner import MAX_KEY_CHARS, Mismatch, Parse, Scanner, run_without

_MAX_DEPTH = 200
_MAX_NUMBER_CHARS = 4000  # Python refuses to convert much longer integers
_CLOSERS = {"{": "}", "[": "]", "(": ")"}
_CONSTANTS = {"true": "true", "false": "false", "null": "null", "none": "null"}
_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_SCALAR = re.compile(r"[A-Za-z0-9.+-]*")
_BARE_KEY = re.compile(r"""[^:=,{}()<"'\n]*""")
_HEX = re.compile("[0-9A-Fa-f]*")
_HEX_DIGITS = {"u": 4, "x": 2, "U": 8}


def escaped(text: str) -> str:
    """Return text as it is written within a JSON string."""
    return encode_basestring(text)[1:-1]


class LiteralReader:
    """Reads one literal.

    Args:
        quote: The delimiter of unescaped strings, if there is one.
        keywords: The literal is the argument list of a Python call.
    """

    def __init__(self, scanner: Scanner, *, quote: str = "", keywords: bool = False) -> None:
        self._scanner = scanner
        self._quote = quote
        self._keywords = keywords
        self._open: list[tuple[str, bool]] = []  # each container's closing bracket, and whether it is an object

    def read(self) -> Parse[None]:
        scanner = self._scanner
        while True:
            char = yield from scanner.peek()
            if char in _CLOSERS:
                if len(self._open) == _MAX_DEPTH:
                    raise Mismatch
                is_object = char == "{" or (self._keywords and not self._open)
                self._open.append((_CLOSERS[char], is_object))
                scanner.position += 1
                scanner.write("{" if is_object else "[")
            elif not (yield from self._string()):
                yield from self._scalar()
            if not (yield from self._to_next_value(is_first=char in _CLOSERS)):
                return

    def copy_malformed(self) -> Parse[None]:
        """After a Mismatch, copy the input up to the bracket that closes the literal. Raises Mismatch if none does."""
        scanner = self._scanner
        scanner.position = scanner.pending_from
        depth, in_string = len(self._open), False
        while depth:
            text = scanner.available(run_without('"\\[]{}')) or (yield from scanner.take())
            if not text:
                raise Mismatch
            if text == "\\":
                text += yield from scanner.take()
            in_string ^= text == '"'
            if not in_string:
                depth += (text in ("[", "{")) - (text in ("]", "}"))
            scanner.write(text)

    def _to_next_value(self, *, is_first: bool) -> Parse[bool]:
        """Read closing brackets, a comma and a key. Return False if the literal is complete."""
        scanner = self._scanner
        while self._open:
            closer, is_object = self._open[-1]
            scanner.write((yield from scanner.space()))
            has_comma = not is_first and (yield from scanner.accept(","))
            space = (yield from scanner.space()) if has_comma else ""
            if (yield from scanner.accept(closer)):
                scanner.write(space + ("}" if is_object else "]"))
                self._open.pop()
                is_first = False
                continue
            if has_comma:
                scanner.write(", " if self._quote else f",{space}")
            elif not is_first:
                raise Mismatch
            if is_object:
                yield from self._key("=" if closer == ")" else ":")
            return True
        return False

    def _key(self, separator: str) -> Parse[None]:
        scanner = self._scanner
        is_quoted = yield from self._string()
        key = "" if is_quoted else (yield from scanner.span(_BARE_KEY, MAX_KEY_CHARS)).strip()
        before = yield from scanner.space()
        if not (is_quoted or key) or not (yield from scanner.accept(separator)):
            raise Mismatch
        after = yield from scanner.space()
        scanner.write(f"{before}:{after}" if is_quoted else f'"{escaped(key)}": ')

    def _scalar(self) -> Parse[None]:
        word = yield from self._scanner.span(_SCALAR, _MAX_NUMBER_CHARS)
        constant = _CONSTANTS.get(word.lower())
        if not constant and (not _NUMBER.fullmatch(word) or (self._keywords and math.isinf(float(word)))):
            raise Mismatch
        self._scanner.write(constant or word)

    def _string(self) -> Parse[bool]:
        """Read a string if one is next."""
        scanner = self._scanner
        quote = yield from scanner.peek()
        is_raw = quote not in ("'", '"')
        quote = self._quote if is_raw else quote
        if not quote or not (yield from scanner.accept(quote)):
            return False
        scanner.write('"')
        plain = run_without(quote[0] + "\\")
        while char := (yield from scanner.peek()):
            if text := scanner.available(plain):
                scanner.write(escaped(text))
            elif (yield from scanner.accept(quote)):
                if not (is_raw or self._keywords) or (yield from self._delimiter_follows()):
                    scanner.write('"')
                    return True
                scanner.write(escaped(quote))
            else:
                scanner.position += 1
                is_python = self._keywords or quote == "'"
                scanner.write(escaped(char) if is_raw else (yield from self._escape(is_python)))
        raise Mismatch

    def _delimiter_follows(self) -> Parse[bool]:
        """Tell a closing quote from one within the string, for models that learnt not to escape those."""
        start = self._scanner.position
        yield from self._scanner.space()
        char = yield from self._scanner.peek()
        self._scanner.position = start
        return char in ("", ",", ":", self._open[-1][0])

    def _escape(self, is_python: bool) -> Parse[str]:
        """Read what follows a backslash, and return the escape as JSON."""
        scanner = self._scanner
        start = scanner.position
        char = yield from scanner.take()
        if not char:
            raise Mismatch
        if char in "'\"\\/bfnrt":
            return char if char == "'" else f"\\{char}"
        if char == "u" or (is_python and char in _HEX_DIGITS):
            digits = yield from scanner.span(_HEX, _HEX_DIGITS[char])
            if len(digits) == _HEX_DIGITS[char] and (code := int(digits, 16)) <= sys.maxunicode:
                return chr(code) if code >> 16 else f"\\u{digits[-4:]:0>4}"
        scanner.position = start
        return "\\\\"
