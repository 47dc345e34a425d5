"""Streaming primitives for tool-call parsers.

A parser is a coroutine that receives one character at a time, so its result does not depend on how text is chunked.

A call starts once its name is a known tool and its arguments begin. Until then the input is pending, and is emitted as
text if no call follows. Arguments are then streamed up to their closing bracket. They are not validated: that is left
to the client, or enforced by ``tools.grammar``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Generator
from typing import TypeVar

from paceline.types.chat import ParsedArguments, ParsedCall, ParsedText, ToolDelta

MAX_NAME_CHARS = 64
NAME = re.compile(rf"[A-Za-z0-9_.-]{{1,{MAX_NAME_CHARS}}}")
MAX_TEXT_CHARS = 2**14  # limit on a value that must be buffered whole
_MAX_SPACE = 64  # whitespace characters held back before a possible call
_SPACE = " \t\r\n"
_SURROGATE = re.compile("[\ud800-\udfff]")


T = TypeVar("T")
Parse = Generator[None, str, T]
"""A coroutine that receives characters. "" marks the end of the output, and every later read returns it too."""


class NotACall(Exception):
    """The pending input is not a tool call."""


class Scanner:
    """The character stream that parsers consume, and the deltas they produce. ``names`` lists the available tools."""

    def __init__(self, names: Collection[str]) -> None:
        self._names = frozenset(names)
        self._next: str | None = None  # peeked but not consumed
        self._pending = ""  # consumed; becomes text unless it belongs to a call
        self.num_calls = 0
        self._has_text = False
        self.in_arguments = False  # the latest call's arguments have begun and not ended
        self._deltas: list[ToolDelta] = []
        self._current_call: int | None = None  # the call that the pieces belong to, or None for text
        self._pieces: list[str] = []

    @property
    def needed_more_input(self) -> bool:
        """Whether a parser has read past the end of the output."""
        return self._next == ""

    # Characters

    def peek(self) -> Parse[str]:
        """Return the next character without consuming it, or "" at the end."""
        if self._next is None:
            self._next = yield
        return self._next

    def take(self) -> Parse[str]:
        """Consume and return the next character, or "" at the end."""
        char = (yield) if self._next is None else self._next
        self._next = None if char else ""
        self._pending += char
        return char

    def skip_space(self) -> Parse[None]:
        while (char := (yield from self.peek())) and char in _SPACE:
            yield from self.take()

    def expect(self, *texts: str) -> Parse[str]:
        """Consume and return one of ``texts``, or raise NotACall. None may be a prefix of another."""
        taken = ""
        while taken not in texts:
            char = yield from self.peek()
            if not char or not any(text.startswith(taken + char) for text in texts):
                raise NotACall
            taken += yield from self.take()
        return taken

    def word(self) -> Parse[str]:
        word = ""
        while (char := (yield from self.peek())) and NAME.fullmatch(char) and len(word) < MAX_NAME_CHARS:
            word += yield from self.take()
        return word

    # JSON values

    def string(self) -> Parse[str]:
        return decode_json_string((yield from self.value()))

    def name(self) -> Parse[str]:
        """Consume a JSON string that names a known tool, or raise NotACall."""
        return self._require_known((yield from self.string()))

    def value(self) -> Parse[str]:
        """Consume a JSON value and return its source. Raises NotACall if it is missing or too long."""
        raw = ""
        extent = _JsonExtent()
        while not extent.complete:
            char = yield from self.peek()
            broken = not char or (extent.in_string and char < " ")  # else the next opening quote would close it
            if broken or len(raw) == MAX_TEXT_CHARS or not extent.advance(char):
                break
            raw += yield from self.take()
        if not raw or not extent.complete:
            raise NotACall
        return raw

    # Deltas

    def text_until(self, *markers: str) -> Parse[str]:
        """Emit text until one of the markers has been consumed. Return that marker, or "" at the end.

        The marker and the whitespace before it stay pending. No marker may be a prefix of another.
        """
        first_chars = {marker[0] for marker in markers} | set(_SPACE)
        while char := (yield from self.take()):
            if self._pending == char and char not in first_chars:
                self.emit_pending()
                continue
            while not self._may_start_marker(markers):
                self._emit(None, self._pending[0])
                self._pending = self._pending[1:]
            if (found := self._pending.lstrip(_SPACE)) in markers:
                return found
        return ""

    def _may_start_marker(self, markers: Collection[str]) -> bool:
        """Return whether the pending input is optional whitespace followed by a prefix of a marker."""
        prefix = self._pending.lstrip(_SPACE)
        if len(self._pending) - len(prefix) > _MAX_SPACE:
            return False
        return not prefix or any(marker.startswith(prefix) for marker in markers)

    def emit_pending(self) -> None:
        self._emit(None, self._pending)
        self._pending = ""

    def drop_pending(self) -> None:
        self._pending = ""

    def start_call(self, name: str, arguments: str = "") -> None:
        """Start a call, optionally with its complete arguments. Raises NotACall for an unknown tool."""
        self._require_known(name)
        self.drop_pending()
        self._deltas = [*self.drain(), ParsedCall(self.num_calls, name)]
        self.num_calls += 1
        self._emit(self.num_calls - 1, arguments)

    def _require_known(self, name: str) -> str:
        if name not in self._names:
            raise NotACall
        return name

    def arguments(self, name: str) -> Parse[None]:
        """Start a call and parse its arguments: an object, which is streamed, or a string containing one."""
        if (yield from self.peek()) != "{":
            raw = yield from self.value()
            self.start_call(name, "{}" if raw == "null" else _object_in(raw))
            return
        self.start_call(name)
        self.in_arguments = True
        extent = _JsonExtent()
        while not extent.complete:  # hot loop, so ``take`` is inlined
            char = (yield) if self._next is None else self._next
            self._next = None if char else ""
            if not char:
                return  # the output was cut off
            extent.advance(char)
            # Models emit raw newlines inside strings, which JSON requires to be escaped.
            self._pieces.append(json.dumps(char)[1:-1] if char < " " and extent.in_string else char)
        self.in_arguments = False

    def drain(self) -> list[ToolDelta]:
        text = "".join(self._pieces)
        latest: list[ToolDelta] = (
            [ParsedText(text) if self._current_call is None else ParsedArguments(self._current_call, text)]
            if text
            else []
        )
        deltas = self._deltas + latest
        self._deltas = []
        self._pieces = []
        return deltas

    def _emit(self, call_index: int | None, text: str) -> None:
        """Append to the arguments of a call, or to the text if ``call_index`` is None."""
        if call_index is None and not text:
            return
        if call_index != self._current_call:
            self._deltas = self.drain()
            self._current_call = call_index
            if call_index is None and self._has_text and text[0] not in _SPACE:
                self._pieces.append("\n")  # the whitespace on both sides of the calls was dropped
        self._has_text |= call_index is None
        self._pieces.append(text)


class _JsonExtent:
    """Finds the end of a JSON value by counting brackets outside strings, without validating it."""

    __slots__ = ("_depth", "_escaped", "complete", "in_string")

    def __init__(self) -> None:
        self._escaped = self.in_string = self.complete = False
        self._depth = 0

    def advance(self, char: str) -> bool:
        """Return whether the character is part of the value, and update ``complete``."""
        if self.in_string:
            self.in_string = self._escaped or char != '"'
            self._escaped = char == "\\" and not self._escaped
            self.complete = not self._depth and not self.in_string
            return True
        if char == '"':
            self.in_string = True
        elif char in "{[":
            self._depth += 1
        elif self._depth and char in "}]":
            self._depth -= 1
        elif not self._depth:  # a number or keyword, which ends at a delimiter
            self.complete = char in "}],:" or char in _SPACE
            return not self.complete
        self.complete = not self._depth and not self.in_string
        return True


def decode_json_string(raw: str) -> str:
    try:
        text = json.loads(raw)
    except (ValueError, RecursionError):
        raise NotACall from None
    if not isinstance(text, str) or _SURROGATE.search(text):  # an escape can produce one, which UTF-8 cannot encode
        raise NotACall
    return text


def _object_in(raw: str) -> str:
    """Unwrap arguments that were encoded as a JSON string containing an object."""
    text = decode_json_string(raw).strip()
    if not text.startswith("{"):
        raise NotACall
    return text
