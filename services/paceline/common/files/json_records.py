"""Streams the records of JSON Lines, or the elements of one JSON array, in constant memory.

Streaming parsers such as ijson neither report a record's line nor bound its size.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from paceline.common.files.text import MAX_RECORD_CHARS, TextFile, invalid_unicode
from paceline.common.types.errors import Described, InvalidRequest

_SPACE = re.compile(r"[\s\ufeff]*")
_JSON_START = re.compile(r'\s*(\{\s*("|\}|\Z)|\[\s*([\[\]{"]|\Z))')
_MAX_TOKEN_CHARS = 16  # an error this close to the end of the buffer may be a token that the buffer cuts off


def looks_like_json(file: TextFile) -> bool:
    return _JSON_START.match(file.head) is not None


def json_records(file: TextFile) -> Iterator[tuple[int, Any]]:
    """Yield each record with the line on which it starts. Raises InvalidRequest for invalid or oversized JSON."""
    scanner = _Scanner(file)
    if not scanner.skip("["):
        while scanner.peek():
            yield scanner.line, scanner.value()
        return
    while not scanner.skip("]"):
        yield scanner.line, scanner.value()
        if not scanner.skip(",") and scanner.peek() != "]":
            raise scanner.unexpected("a comma or the ] that ends the array")
    if scanner.peek():
        raise scanner.unexpected("nothing after the JSON array")


def _unique_members(members: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(members)
    if len(value) != len(members):
        raise ValueError("an object has a duplicate key")
    return value


class _Scanner:
    _decoder = json.JSONDecoder(object_pairs_hook=_unique_members)

    def __init__(self, file: TextFile) -> None:
        self.line = 1
        self._file = file
        self._chunks = file.chunks()
        self._buffer = ""
        self._position = 0

    def peek(self) -> str:
        """Skip white space and return the next character, or nothing at the end of the file."""
        while True:
            space = _SPACE.match(self._buffer, self._position)
            assert space is not None
            self._advance(space.end())
            if self._position < len(self._buffer):
                return self._buffer[self._position]
            if not self._refill():
                return ""

    def skip(self, character: str) -> bool:
        found = self.peek() == character
        self._position += found
        return found

    def value(self) -> Any:
        while True:
            try:
                value, end = self._decoder.raw_decode(self._buffer, self._position)
            except json.JSONDecodeError as error:
                cut_off = error.msg.startswith("Unterminated") or error.pos + _MAX_TOKEN_CHARS > len(self._buffer)
                if cut_off and len(self._buffer) - self._position > MAX_RECORD_CHARS:
                    raise self._file.too_long(self.line) from None
                if not (cut_off and self._refill()):
                    raise self.unexpected("valid JSON", self._describe(error)) from None
            except RecursionError:
                raise self.unexpected("valid JSON", "it is nested too deeply") from None
            except ValueError as error:
                raise self.unexpected("valid JSON", str(error).partition(":")[0]) from None
            else:
                if end - self._position > MAX_RECORD_CHARS:
                    raise self._file.too_long(self.line)
                self._advance(end)
                return value

    def unexpected(self, expected: str, hint: str = "") -> InvalidRequest:
        excerpt = self._buffer[self._position : self._position + 80].partition("\n")[0]
        if invalid := invalid_unicode(excerpt):
            hint = f"it contains {invalid[1]}"
        got = excerpt or Described("the end of the file")
        return self._file.error(self.line, expected=expected, got=got, hint=hint)

    def _describe(self, error: json.JSONDecodeError) -> str:
        """Name the mistake, and its line if the record began on an earlier one."""
        mistake = error.msg.removesuffix(" at")
        line = self.line + self._buffer.count("\n", self._position, error.pos)
        return mistake if line == self.line else f"line {line}: {mistake}"

    def _advance(self, position: int) -> None:
        self.line += self._buffer.count("\n", self._position, position)
        self._position = position

    def _refill(self) -> bool:
        """Double the unread text, so that a long record is decoded only a few times. Returns False at the end."""
        rest = self._buffer[self._position :]
        parts, wanted = [rest], min(len(rest), MAX_RECORD_CHARS - len(rest))
        for chunk in self._chunks:
            parts.append(chunk)
            if (wanted := wanted - len(chunk)) < 0:
                break
        self._buffer, self._position = "".join(parts), 0
        return len(self._buffer) > len(rest)
