"""Streaming primitives for the tool-call parser.

A parser is a coroutine that yields when it needs more input. Each primitive waits until further input cannot change its
result, so a parse does not depend on how the text is chunked.

Input is pending from when it is consumed until something is emitted for it, and a parser may rewind within pending
input. Its length is bounded, which keeps parsing linear.
"""

from __future__ import annotations

import re
from collections.abc import Generator
from functools import lru_cache
from typing import TypeVar

from paceline.text.tools.syntax import is_gap, split_pattern
from paceline.types.chat import ParsedArguments, ParsedCall, ParsedText, ToolDelta

MAX_NAME_CHARS = 256
NAME = re.compile(rf"[A-Za-z0-9_.-]{{1,{MAX_NAME_CHARS}}}")
MAX_KEY_CHARS = 256
MAX_TEXT_CHARS = 2**14  # limit on text that is buffered until its meaning is known
PROBATION_CHARS = 256  # a value that is well formed for this long is streamed
SPACE = " \t\r\n"
_MAX_SPACE_CHARS = 1024
_SPACES = re.compile(f"[{SPACE}]*")
_WORD = re.compile(r"[A-Za-z0-9_.-]*")
_KEY = re.compile(r'[^<>"\n]*')

T = TypeVar("T")
Parse = Generator[None, None, T]


class Mismatch(Exception):
    """The input is not what the parser expects."""


class Scanner:
    """The text that parsers consume, and the deltas they produce."""

    def __init__(self) -> None:
        self.position = 0  # in the whole output; assign to it to rewind
        self.pending_from = 0
        self.ended = False
        self.hit_end = False  # a primitive has tried to read past the end of the output
        self.num_calls = 0
        self.in_arguments = False  # the latest call's arguments have begun and not ended
        self._buffer = ""
        self._offset = 0  # the position of the buffer's start
        self._held: list[str] | None = None
        self._held_room = 0
        self._held_call = ""
        self._may_stream = True
        self._has_text = False
        self._deltas: list[ToolDelta] = []
        self._current_call: int | None = None  # the call that the pieces belong to, or None for text
        self._pieces: list[str] = []

    def append(self, text: str) -> None:
        self._buffer = self._buffer[self.pending_from - self._offset :] + text
        self._offset = self.pending_from

    # Input

    def since(self, start: int) -> str:
        return self._buffer[start - self._offset : self.position - self._offset]

    def peek(self) -> Parse[str]:
        """Return the next character without consuming it, or "" at the end."""
        while self.position - self._offset == len(self._buffer):
            if self.ended:
                self.hit_end = True
                return ""
            yield
        return self._buffer[self.position - self._offset]

    def take(self) -> Parse[str]:
        char = yield from self.peek()
        self.position += len(char)
        return char

    def accept(self, text: str) -> Parse[bool]:
        """Consume ``text`` if it is next."""
        while not self._buffer.startswith(text, index := self.position - self._offset):
            if not text.startswith(self._buffer[index : index + len(text)]):
                return False
            if self.ended:
                self.hit_end = True
                return False
            yield
        self.position += len(text)
        return True

    def available(self, run: re.Pattern[str], limit: int = MAX_TEXT_CHARS) -> str:
        """Consume what matches ``run`` in the text so far, without waiting. Its length depends on the chunking."""
        index = self.position - self._offset
        match = run.match(self._buffer, index, index + limit)
        assert match is not None, "a run may be empty"
        self.position += len(match[0])
        return match[0]

    def span(self, run: re.Pattern[str], limit: int) -> Parse[str]:
        """Consume a whole run of characters, up to a limit."""
        text = self.available(run, limit)
        while len(text) < limit and (yield from self.peek()) and (more := self.available(run, limit - len(text))):
            text += more
        return text

    def space(self) -> Parse[str]:
        return self.span(_SPACES, _MAX_SPACE_CHARS)

    def match(self, pattern: str) -> Parse[dict[str, str] | None]:
        """Consume whitespace and a pattern, if they are next, and return the values of the placeholders."""
        start = self.position
        values = {}
        for part in _parts(pattern):
            if is_gap(part):
                yield from self.space()
                continue
            if part[0] == "$":
                word = values[part[1:]] = yield from self.span(_KEY if part == "$key" else _WORD, MAX_KEY_CHARS)
                found = bool(word)
            else:
                found = yield from self.accept(part)
            if not found:
                self.position = start
                return None
        return values

    def expect(self, pattern: str) -> Parse[dict[str, str]]:
        values = yield from self.match(pattern)
        if values is None:
            raise Mismatch
        return values

    # Output

    def drop_pending(self) -> None:
        self.pending_from = self.position

    def emit_pending(self) -> None:
        """Emit the pending input as text."""
        if text := self.since(self.pending_from):
            if self._current_call is not None:
                self._switch_to(None)
                if self._has_text and text[0] not in SPACE:
                    self._pieces.append("\n")  # the whitespace on both sides of the calls was dropped
            self._has_text = True
            self._pieces.append(text)
            self.drop_pending()

    def start_call(self, name: str) -> None:
        self._switch_to(self.num_calls)
        self._deltas.append(ParsedCall(self.num_calls, name))
        self.num_calls += 1
        self.in_arguments = True
        self.drop_pending()

    def write(self, text: str) -> None:
        """Append to the arguments of the latest call, in place of the pending input."""
        if self._held is None:
            self._pieces.append(text)
            self.pending_from = self.position
            return
        self._held.append(text)
        self._held_room -= len(text)
        if self._held_room < 0:
            if not self._may_stream:
                raise Mismatch
            self.release()

    def hold(self, limit: int, *, call: str = "", may_stream: bool = True) -> None:
        """Hold back what is written, and the start of ``call``, so that the input can still be read in another way.

        Beyond ``limit`` characters it is released, or ``write`` raises Mismatch if it may not be streamed.
        """
        self._held, self._held_room, self._held_call, self._may_stream = [], limit, call, may_stream

    def withdraw(self) -> str | None:
        """Stop holding. Return what was written, or None if it has been released."""
        held, self._held = self._held, None
        return None if held is None else "".join(held)

    def release(self) -> None:
        if (held := self.withdraw()) is not None:
            if self._held_call:
                self.start_call(self._held_call)
            self.write(held)

    def drain(self) -> list[ToolDelta]:
        self._switch_to(self._current_call)
        deltas, self._deltas = self._deltas, []
        return deltas

    def _switch_to(self, call: int | None) -> None:
        if text := "".join(self._pieces):
            current = self._current_call
            self._deltas.append(ParsedText(text) if current is None else ParsedArguments(current, text))
        self._pieces = []
        self._current_call = call


@lru_cache(maxsize=256)
def run_without(chars: str) -> re.Pattern[str]:
    return re.compile(f"[^{re.escape(chars)}]*" if chars else "(?s:.*)")


@lru_cache(maxsize=1024)
def _parts(pattern: str) -> list[str]:
    pattern = pattern.strip(" \n~")
    return split_pattern(f"~{pattern}") if pattern else []
