"""Finds the end of a call that is written in brackets, even if it is malformed.

Only brackets and quotes are followed here; ``conversion`` reads what they enclose. A call ends with its last bracket,
or else where the next one begins.

A string may quote the start of another call, or its closing quote may be missing. The input from such a point on is
therefore withheld until it shows which is the case.
"""

import re
from collections.abc import Callable
from enum import IntEnum

from paceline.text.tools.boundaries import Boundaries
from paceline.text.tools.literals import AFTER_VALUE, BEFORE_VALUE, last_visible
from paceline.text.tools.python_literals import string_follows, string_start
from paceline.text.tools.scanner import MAX_TEXT_CHARS, PROBATION_CHARS, SPACE, Parse, Scanner, run_without
from paceline.text.tools.syntax import BareKeys, CallObject, Keywords, Layout

_MAX_DEPTH = 1024
_CALL_ENDINGS = ("}", "]", ")", ">", "```")
_LIST_END = re.compile(rf"[\]{SPACE}]*")
_MAX_SURPLUS_CHARS = 64


class _Doubt(IntEnum):
    """Why a call may have ended where the withheld input begins. A later reason replaces a weaker one."""

    NONE = 0
    MARKER_IN_STRING = 1  # the model may have abandoned the call
    END_IN_STRING = 2  # a closing quote may be missing
    NESTED_CALL = 3  # a closing parenthesis may be missing


def skip_surplus_brackets(scanner: Scanner, layout: Layout) -> Parse[None]:
    """Consume closing brackets after a call's last one. Models often miscount them."""
    closer = ")" if isinstance(layout.arguments, Keywords) else "}"
    for _ in range(_MAX_SURPLUS_CHARS):
        if (yield from scanner.match(closer)) is None:
            return


class BracketReader:
    """Reads one call, and passes its text to ``consume``."""

    def __init__(self, scanner: Scanner, layout: Layout, ends: Boundaries, consume: Callable[[str], None]) -> None:
        self._scanner = scanner
        self._layout = layout
        self._ends = ends
        self._consume = consume
        syntax = layout.arguments
        self._is_python = isinstance(syntax, Keywords)
        self._raw_quote = syntax.quote if isinstance(syntax, BareKeys) else ""
        self._opener, self._closer = "()" if self._is_python else "{}"
        self._closers = {"{": "}", "[": "]", self._opener: self._closer}
        self._plain = run_without(f"""{{}}[]()"',;{SPACE}{ends.initials}{self._raw_quote[:1]}""")
        self._tag_initials = "".join(char for char in "<[" if char in ends.initials)
        self._open: list[str] = []  # the closing bracket of each container
        self._previous = ""  # the last character that is not whitespace
        self._quote = ""  # of the string that is being read
        self._has_inner_quote = False
        self._doubt = _Doubt.NONE
        self._is_cut = False

    @property
    def is_open(self) -> bool:
        return bool(self._open)

    def read(self, *, is_inside: bool = False) -> Parse[bool]:
        """Return whether the call's end was found before that of the output.

        Args:
            is_inside: The first opening bracket has been read.
        """
        scanner = self._scanner
        if is_inside or (yield from scanner.peek_past_space()) != self._opener:
            self._open.append(self._closer)
            self._previous = ":" if is_inside else self._opener
        goes_on = True
        while goes_on:
            goes_on = yield from (self._within_string() if self._quote else self._between_strings())
            if self._doubt and scanner.position > scanner.pending_from + MAX_TEXT_CHARS:
                if self._doubt is _Doubt.NESTED_CALL:
                    goes_on = self._stop()
                self._doubt = _Doubt.NONE
            if not self._doubt:
                self._consume(scanner.take_pending())
        self._open.clear()
        return not self._is_cut

    # Endings. Like each step, they return whether the call goes on.

    def _suspect(self, position: int, doubt: _Doubt) -> None:
        """Withhold the input from ``position``, where the call may have ended."""
        scanner = self._scanner
        if self._doubt < doubt and scanner.may_search:
            here = scanner.position
            scanner.position = position
            self._consume(scanner.take_pending())
            scanner.position = here
            self._doubt = doubt

    def _stop(self) -> bool:
        """End a malformed call where it seemed to end, or else here."""
        if self._doubt:
            self._scanner.abandon_search(self._scanner.pending_from)
            self._doubt = _Doubt.NONE
        return False

    def _run_out(self) -> bool:
        scanner = self._scanner
        is_finished = scanner.ended_turn and scanner.since(scanner.pending_from).rstrip().endswith(_CALL_ENDINGS)
        if is_finished and self._doubt > _Doubt.MARKER_IN_STRING:
            return self._stop()
        self._doubt = _Doubt.NONE
        self._is_cut = True
        return False

    def _skip_quoted_call(self) -> Parse[bool]:
        """Decide whether the string quotes a call without escaping it. Then a bracket further on is this call's."""
        scanner = self._scanner
        start = scanner.position = scanner.pending_from
        plain = run_without(self._opener + self._closer)
        depth = 0
        while (room := start + MAX_TEXT_CHARS - scanner.position) > 0 and (char := (yield from scanner.peek())):
            if char == self._closer and not depth:
                self._quote = ""
                self._doubt = _Doubt.NONE
                return True
            if not scanner.available(plain, room):
                depth += 1 if char == self._opener else -1
                scanner.position += 1
        if room > 0 and not scanner.ended_turn:
            return self._run_out()
        return self._stop()

    # Outside strings

    def _between_strings(self) -> Parse[bool]:
        scanner = self._scanner
        start = scanner.position
        yield from scanner.space()
        if not (yield from scanner.peek()):
            return self._run_out()
        if text := scanner.available(self._plain):
            self._previous = text[-1]
            return True
        if (yield from self._at_boundary(start)):
            scanner.position = start
            return self._stop()
        if (yield from self._open_string()):
            return True
        char = self._previous = yield from scanner.take()
        if char in self._closers and len(self._open) < _MAX_DEPTH:
            self._open.append(self._closers[char])
        elif char in self._closers.values():
            return (yield from self._close(char))
        return True

    def _at_boundary(self, start: int) -> Parse[bool]:
        if (yield from self._ends.at_delimiter()) or (yield from self._at_list_end()):
            return True
        if self._previous == ":" or self._open[-1:] != [self._closer] or not (yield from self._ends.at_next_element()):
            return False
        if self._is_python and len(self._open) == 1:
            self._suspect(start, _Doubt.NESTED_CALL)
        return not self._is_python

    def _at_list_end(self) -> Parse[bool]:
        scanner = self._scanner
        if len(self._open) != 1 or not self._layout.end.lstrip().startswith("]"):
            return False
        start = scanner.position
        found = yield from scanner.accept("]")
        if found and (yield from scanner.peek()).strip():
            found = yield from self._ends.at_delimiter()
        scanner.position = start
        return found

    def _close(self, closer: str) -> Parse[bool]:
        if self._doubt and self._open[-1:] != [closer]:
            return self._stop()
        if closer in self._open:
            while self._open.pop() != closer:
                pass
        if self._open:
            return True
        self._doubt = _Doubt.NONE
        self._consume(self._scanner.take_pending())
        return (yield from self._reopen())

    def _reopen(self) -> Parse[bool]:
        """Go on if more arguments follow the last bracket. Without them, the call would not be the one meant."""
        scanner = self._scanner
        start = scanner.position
        yield from skip_surplus_brackets(scanner, self._layout)
        end = scanner.position
        goes_on = yield from self._at_stray_arguments()
        scanner.position = end if goes_on else start
        if goes_on and (yield from scanner.peek()) != self._opener:
            self._open.append(self._closer)
        return goes_on

    def _at_stray_arguments(self) -> Parse[bool]:
        scanner, layout = self._scanner, self._layout
        is_adjacent = not (yield from scanner.space())
        char = yield from scanner.peek()
        if char in ("", "]") or (yield from self._ends.at_delimiter()):
            return False
        if char == self._opener:
            return is_adjacent and not layout.is_wrapped
        if char == ",":
            return (yield from self._at_member())
        if char == layout.separator[:1]:
            return False
        if is_adjacent and char in "\"'":
            return True
        line = yield from scanner.span(run_without(f"\n{self._opener}{self._closer}"), PROBATION_CHARS)
        is_closed = (yield from scanner.peek()) == self._closer
        return is_closed and not any(delimiter in line for delimiter in self._ends.delimiters)

    def _at_member(self) -> Parse[bool]:
        scanner, syntax = self._scanner, self._layout.arguments
        if self._is_python:
            return (yield from scanner.sees(",~$id~=")) is not None
        for pattern in (',~"$key"~:', ",~'$id'~:", ",~$id~:"):
            if member := (yield from scanner.sees(pattern)):
                (key,) = member.values()
                return not isinstance(syntax, CallObject) or key != syntax.name_key  # or the next call lacks a brace
        return False

    # Strings

    def _open_string(self) -> Parse[bool]:
        scanner = self._scanner
        char = yield from scanner.peek()
        if self._is_python and (start := (yield from string_start(scanner))):
            self._quote = start[1]
        elif self._previous not in BEFORE_VALUE:
            return False
        elif char in "\"'":
            self._quote = yield from scanner.take()
        elif self._raw_quote and (yield from scanner.accept(self._raw_quote)):
            self._quote = self._raw_quote
        else:
            return False
        self._previous = ""
        self._has_inner_quote = False
        return True

    def _within_string(self) -> Parse[bool]:
        scanner = self._scanner
        start = scanner.position
        stops = f"{self._quote[0]}\\{self._closer}{self._tag_initials}"
        if self._layout.is_wrapped and len(self._open) == 1:  # this is not an argument, so it may become text
            stops += SPACE  # which does not end with the whitespace before the next call
            yield from scanner.space()
        char = yield from scanner.peek()
        if not char:
            return self._run_out()
        if not scanner.available(run_without(stops)):
            if (yield from scanner.accept(self._quote)):
                return (yield from self._after_quote())
            if char in self._tag_initials and (yield from self._ends.at_delimiter()):
                self._suspect(start, _Doubt.MARKER_IN_STRING)
            scanner.position += 1
            if char == "\\" and self._quote != self._raw_quote:
                yield from scanner.take()
            elif char == self._closer and (yield from self._at_call_end()):
                self._suspect(scanner.position, _Doubt.END_IN_STRING)
        self._previous = last_visible(scanner.since(start), self._previous)
        return True

    def _at_call_end(self) -> Parse[bool]:
        scanner = self._scanner
        if (yield from self._ends.at_next_element()):
            return True
        start = scanner.position
        yield from scanner.span(_LIST_END, _MAX_SURPLUS_CHARS)
        found = yield from self._ends.at_delimiter()
        scanner.position = start
        return found

    def _after_quote(self) -> Parse[bool]:
        may_open = self._previous in BEFORE_VALUE
        self._previous = '"'
        if (yield from self._quote_closes()):
            self._quote = ""
            if self._doubt is not _Doubt.NESTED_CALL and not may_open:
                self._doubt = _Doubt.NONE
            return True
        self._has_inner_quote = True
        if not (may_open and self._doubt):
            return True
        if self._doubt is _Doubt.MARKER_IN_STRING:
            return (yield from self._skip_quoted_call())
        return self._stop()

    def _quote_closes(self) -> Parse[bool]:
        scanner, call_end = self._scanner, self._layout.call_end
        following = yield from scanner.peek_past_space()
        if not following or following in AFTER_VALUE:
            return True
        if self._is_python:
            is_triple = len(self._quote) > 1
            return is_triple or (not self._has_inner_quote and (yield from string_follows(scanner)))
        if call_end:
            return (yield from scanner.sees(call_end)) is not None
        return not self._has_inner_quote and (yield from self._ends.at_delimiter())
