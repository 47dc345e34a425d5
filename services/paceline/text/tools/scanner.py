"""Streaming primitives for the tool-call parser.

A parser is a coroutine that yields when it needs more input. Each primitive waits until further input cannot change its
result, so a parse does not depend on how the text is chunked.

Input is pending from when it is consumed until something is emitted for it, and a parser may rewind within pending
input. Its length is bounded, which keeps parsing linear.
"""

import re
from collections.abc import Generator
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import lru_cache

from paceline.text.tools.deltas import Deltas
from paceline.text.tools.syntax import is_gap, split_pattern

MAX_NAME_CHARS = 256
NAME = re.compile(rf"[A-Za-z0-9_.-]{{1,{MAX_NAME_CHARS}}}")
MAX_KEY_CHARS = 256
MAX_TEXT_CHARS = 2**14  # limit on text that is buffered until its meaning is known
PROBATION_CHARS = 512  # input that must be converted to JSON is streamed once it has been well formed for this long
SPACE = " \t\r\n"
_MAX_SPACE_CHARS = 1024
_MAX_WORD_CHARS = 2 * MAX_NAME_CHARS  # a name may have a suffix
_MAX_REREADS = 4  # of each character, on average
_UNCONVERTED = "\n…"  # valid nowhere in JSON, not even in a string
_SPACES = re.compile(f"[{SPACE}]*")
_WORD = re.compile(r"[A-Za-z0-9_.-]*")
_KEY = re.compile(r'[^<>"\n]*')

type Parse[T] = Generator[None, None, T]


class Mismatch(Exception):
    """The input is not what the parser expects."""


class Mode(Enum):
    """What ``Scanner.write`` emits."""

    CONVERTED = auto()  # its argument, as a call's arguments
    AS_WRITTEN = auto()  # the input, as a call's arguments
    TEXT = auto()  # the input, as text


@dataclass(slots=True, eq=False)
class Hold:
    """Output that is held back, so that its input can still be read in another way."""

    until: int  # it is released once the input has been read beyond this position
    call: str  # the name of the call that starts with it, if any
    may_stream: bool  # otherwise the input is a mismatch if it is too long
    pieces: list[str] = field(default_factory=list)


class Scanner:
    """The text that parsers consume, and what they write in its place."""

    def __init__(self, deltas: Deltas) -> None:
        self.position = 0  # in the whole output; assign to it to rewind
        self.pending_from = 0
        self.text_end = 0  # the position up to which text was last emitted
        self.ended = False
        self.ended_turn = False  # the model ended the output itself, so what is missing was not cut off
        self.hit_end = False  # a primitive has tried to read past the end of the output
        self.mode = Mode.CONVERTED
        self._deltas = deltas
        self._buffer = ""
        self._offset = 0  # the position of the buffer's start
        self._holds: list[Hold] = []  # the innermost is last
        self._num_reread_chars = 0

    def append(self, text: str) -> None:
        self._buffer = self._buffer[self.pending_from - self._offset :] + text
        self._offset = self.pending_from

    def pass_text(self, num_chars: int) -> None:
        """Count text that the caller has emitted itself. No input may be pending or unread."""
        self._buffer = ""
        self.position += num_chars
        self._offset = self.pending_from = self.text_end = self.position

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

    def skip(self, text: str) -> Parse[bool]:
        """Consume whitespace and ``text``, if they are next."""
        start = self.position
        yield from self.space()
        if not (found := (yield from self.accept(text))):
            self.position = start
        return found

    def match(self, pattern: str) -> Parse[dict[str, str] | None]:
        """Consume whitespace and a pattern, if they are next, and return the values of the placeholders."""
        start = self.position
        values = {}
        for part in _parts(pattern):
            if is_gap(part):
                yield from self.space()
                continue
            if part[0] == "$":
                run, limit = (_KEY, MAX_KEY_CHARS) if part == "$key" else (_WORD, _MAX_WORD_CHARS)
                word = values[part[1:]] = yield from self.span(run, limit)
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

    # Looking ahead

    def sees(self, pattern: str) -> Parse[dict[str, str] | None]:
        """Like ``match``, but consume nothing."""
        start = self.position
        values = yield from self.match(pattern)
        self.position = start
        return values

    def sees_text(self, text: str) -> Parse[bool]:
        """Like ``accept``, but consume nothing."""
        start = self.position
        found = yield from self.accept(text)
        self.position = start
        return found

    def peek_past_space(self) -> Parse[str]:
        start = self.position
        yield from self.space()
        char = yield from self.peek()
        self.position = start
        return char

    @property
    def may_search(self) -> bool:
        """Whether a parser may look far ahead. Searches that fail again and again would take quadratic time."""
        return self._num_reread_chars < _MAX_REREADS * (self.position + MAX_TEXT_CHARS)

    def abandon_search(self, start: int) -> None:
        self._num_reread_chars += min(self.position - start, MAX_TEXT_CHARS)
        self.position = start

    # Output

    def drop_pending(self) -> None:
        self.pending_from = self.position

    def take_pending(self) -> str:
        text = self.since(self.pending_from)
        self.pending_from = self.position
        return text

    def emit_pending(self) -> None:
        """Emit the pending input as text."""
        if text := self.since(self.pending_from):
            self._deltas.add_text(text)
            self.pending_from = self.text_end = self.position

    def start_call(self, name: str) -> None:
        self._deltas.start_call(name)
        self.mode = Mode.CONVERTED
        self.drop_pending()

    def write(self, text: str) -> None:
        """Append to the arguments of the latest call, in place of the pending input."""
        if self._holds:
            hold = self._holds[-1]
            hold.pieces.append(text)
            if self.position > hold.until:
                if not hold.may_stream:
                    raise Mismatch
                self.release(hold)
        elif self.mode is Mode.CONVERTED:
            self._deltas.add_arguments(text)
            self.drop_pending()
        elif self.mode is Mode.AS_WRITTEN:
            self._deltas.add_arguments(self.take_pending())
        else:
            self.emit_pending()

    def hold(self, limit: int, *, call: str = "", may_stream: bool = True) -> Hold:
        """Hold back what is written for the next ``limit`` characters of input, and the start of ``call``."""
        self._holds.append(Hold(self.position + limit, call, may_stream))
        return self._holds[-1]

    def is_held(self, hold: Hold | None) -> bool:
        return hold in self._holds

    def withdraw(self, hold: Hold) -> str | None:
        """End a hold and those within it. Return what was written, or None if it has been released."""
        if hold not in self._holds:
            return None
        index = self._holds.index(hold)
        text = "".join(piece for ended in self._holds[index:] for piece in ended.pieces)
        del self._holds[index:]
        return text

    def release(self, hold: Hold) -> None:
        if (text := self.withdraw(hold)) is not None:
            if hold.call:
                self.start_call(hold.call)
            self.write(text)

    def release_all(self) -> None:
        if self._holds:
            self.release(self._holds[0])

    def stop_converting(self, mode: Mode, *, after_json: bool = False) -> None:
        """Discard what is held, and emit the input itself from now on, starting with what is pending.

        Args:
            after_json: Some arguments have been emitted in another notation than the model's. What follows must not
                complete them.
        """
        self._holds.clear()
        if self.mode is Mode.CONVERTED:
            self.mode = mode
            if after_json:
                self._deltas.add_arguments(_UNCONVERTED)


@lru_cache(maxsize=256)
def run_without(chars: str) -> re.Pattern[str]:
    return re.compile(f"[^{re.escape(chars)}]*" if chars else "(?s:.*)")


@lru_cache(maxsize=1024)
def _parts(pattern: str) -> list[str]:
    pattern = pattern.strip(" \n~")
    return split_pattern(f"~{pattern}") if pattern else []
