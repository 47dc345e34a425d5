"""Splits streamed text into reasoning, content and framing, whatever its chunking."""

import re
from collections.abc import Callable, Collection
from enum import Enum, auto
from functools import lru_cache

from paceline.text.reasoning import Block, ReasoningMarkers, pieces

_MAX_LEADING_SPACE = 64  # whitespace characters held back before a possible start marker
_MAX_HEADER_CHARS = 512
# A tag that is a token travels as a lone surrogate, which decoded text never has, so that text cannot imitate it.
_FIRST_SYMBOL = 0xD800
_RECIPIENT = re.compile(r"to=([\w.-]+)")
_PEOPLE = ("user", "commentary", "assistant", "all")  # recipients that are not tools


class Kind(Enum):
    REASONING = auto()
    CONTENT = auto()
    FRAMING = auto()  # markers, and the newlines that templates put around them
    CALL_FRAMING = auto()  # the header and the end of a message to a tool


Part = tuple[Kind, str]


class ReasoningSplitter:
    """A state machine whose parts add up to the text that it was fed.

    Each state takes what it can from the held text, and returns whether to go on.

    Args:
        block: The state at the end of the prompt. A model that repeats the prompt's start marker is tolerated.
        hidden: The tags that are left out of the parts.
    """

    def __init__(self, markers: ReasoningMarkers, block: Block, hidden: Collection[str] = ()) -> None:
        self._symbols = {tag: chr(_FIRST_SYMBOL + index) for index, tag in enumerate(markers.token_ids)}
        self._tags = {ord(symbol): "" if tag in hidden else tag for tag, symbol in self._symbols.items()}
        self._start, self._end = self._spell(markers.start), self._spell(markers.end)
        self._dropped = tuple(map(self._spell, markers.dropped))
        self._answer_start = self._spell(markers.answer_start)
        self._next_message, self._header_end = self._spell(markers.next_message), self._spell(markers.header_end)
        self._channel = self._spell(pieces(markers.start)[0]).strip()
        self._reasoning_ends = (self._end, *filter(None, (self._answer_start, self._next_message)))
        self._content_markers = (*self._dropped, self._start) if markers.may_reopen else self._dropped
        # A model may begin a header without ending its message.
        self._stray_header = self._channel if self._header_end and self._channel in self._symbols.values() else ""
        if self._stray_header:
            self._reasoning_ends = (self._stray_header, *self._reasoning_ends)
            self._content_markers = (self._stray_header, *self._content_markers)
        self._reasoning_initials = frozenset(marker[:1] for marker in self._reasoning_ends)
        self._content_initials = frozenset(marker[:1] for marker in self._content_markers)
        self._opened = block is Block.OPEN
        self._closed = block is Block.CLOSED  # the model may still write the newlines that follow a block
        self._held = ""
        self._parts: list[Part] = []
        self._finished = False
        self._at_block_start = True
        self._in_call = False
        self._state: Callable[[], bool] = self._before
        if block is Block.ANSWERING:
            self._state = self._content
        elif block is Block.WITHIN:
            self._state, self._at_block_start = self._reasoning, False
        elif self._header_end and not self._opened:
            self._state = self._header

    @property
    def in_reasoning(self) -> bool:
        return self._state == self._reasoning or (self._opened and self._state == self._before)

    @property
    def in_marker(self) -> bool:
        """Whether the text ends within a marker that began with a token."""
        return any(ord(character) in self._tags for character in self._held)

    def is_plain_content(self, text: str) -> bool:
        """Whether ``feed`` would return all of the text as content and change no state, so that it can be skipped."""
        return not self._held and self._state == self._content and self._content_initials.isdisjoint(text)

    def is_plain_reasoning(self, text: str) -> bool:
        """As ``is_plain_content``, for reasoning."""
        if self._held or self._at_block_start or text.endswith("\n"):
            return False
        return self._state == self._reasoning and self._reasoning_initials.isdisjoint(text)

    def feed(self, text: str, tag: str = "") -> list[Part]:
        """Append text and then ``tag``, a key of ``token_ids``. Return the parts that became final."""
        self._held += text + self._symbols[tag] if tag else text
        while self._held and self._state():
            pass
        parts, self._parts = self._parts, []
        return parts

    def finish(self) -> list[Part]:
        """Return the parts that were held back."""
        self._finished = True
        return self.feed("")

    def _before(self) -> bool:
        text = self._held.lstrip()
        if (num_spaces := len(self._held) - len(text)) <= _MAX_LEADING_SPACE:
            for marker, state in ((self._start, self._reasoning), (self._end, self._after)):
                if text.startswith(marker):
                    self._take(Kind.FRAMING, num_spaces + len(marker))
                    return self._enter(state)
            if self._start.startswith(text) or self._end.startswith(text):
                if not self._finished:
                    return False
                self._take(Kind.FRAMING, len(self._held) if self.in_marker else 0)
        if self._closed:
            self._skip_newlines()
        return self._enter(self._reasoning if self._opened else self._content)

    def _reasoning(self) -> bool:
        if self._at_block_start:
            self._skip_newlines()
        index, marker = self._find(self._reasoning_ends)
        text = self._held[:index]
        if marker or not self._finished:
            text = text.removesuffix("\n").removesuffix("\n")
        self._take(Kind.REASONING, len(text))
        self._at_block_start &= not text
        if not marker:
            return False
        self._take(Kind.FRAMING, index - len(text) + (0 if marker == self._stray_header else len(marker)))
        return self._enter(self._content if marker == self._answer_start else self._after)

    def _after(self) -> bool:
        self._skip_newlines()
        return bool(self._held) and self._enter(self._header if self._header_end else self._content)

    def _content(self) -> bool:
        index, marker = self._find(self._content_markers)
        self._take(Kind.CONTENT, index)
        if not marker:
            return False
        if marker == self._stray_header:
            return self._enter(self._header)
        self._take(Kind.CALL_FRAMING if self._in_call and marker == self._end else Kind.FRAMING, len(marker))
        if marker == self._start:
            return self._enter(self._reasoning)
        if self._header_end and marker != self._answer_start:
            return self._enter(self._header)
        return True

    def _header(self) -> bool:
        self._in_call = False
        window = self._held[:_MAX_HEADER_CHARS]
        text = window.lstrip()
        if text.startswith(self._next_message):
            self._take(Kind.FRAMING, len(window) - len(text) + len(self._next_message))
            return True
        openers = (self._next_message, self._channel, self._header_end, "to=")
        header, found, _ = window.partition(self._header_end)
        is_header = text.startswith(openers)
        if not (is_header and found):
            if len(window) < _MAX_HEADER_CHARS and (is_header or any(opener.startswith(text) for opener in openers)):
                if not self._finished:
                    return False
                self._take(Kind.FRAMING, len(window) if is_header or self.in_marker else 0)
            elif self._stray_header and window.startswith(self._stray_header):
                self._take(Kind.FRAMING, len(self._stray_header))
            return self._enter(self._content)  # the model wrote no header
        is_reasoning = self._start.removesuffix(self._header_end).strip() in header.replace(" ", "")
        recipient = _RECIPIENT.search(header)
        self._in_call = recipient is not None and recipient[1] not in _PEOPLE and recipient[0] != self._channel
        self._take(Kind.CALL_FRAMING if self._in_call else Kind.FRAMING, len(header + found))
        return self._enter(self._reasoning if is_reasoning and not self._in_call else self._content)

    def _find(self, markers: tuple[str, ...]) -> tuple[int, str]:
        """Return the first marker and its index. If there is none, the index is where one may yet begin."""
        if markers:
            whole, partial = _patterns(markers)
            if match := whole.search(self._held):
                return match.start(), match[0]
            if match := partial.search(self._held):
                if not self._finished:
                    return match.start(), ""
                if self.in_marker:  # the output was cut within it
                    return match.start(), match[0]
        return len(self._held), ""

    def _enter(self, state: Callable[[], bool]) -> bool:
        self._state, self._at_block_start = state, True
        return True

    def _skip_newlines(self) -> None:
        self._take(Kind.FRAMING, len(self._held) - len(self._held.lstrip("\n")))

    def _take(self, kind: Kind, length: int) -> None:
        if length:
            self._parts.append((kind, self._held[:length].translate(self._tags)))
            self._held = self._held[length:]

    def _spell(self, marker: str) -> str:
        return "".join(self._symbols.get(piece, piece) for piece in pieces(marker))


@lru_cache(maxsize=256)
def _patterns(markers: tuple[str, ...]) -> tuple[re.Pattern[str], re.Pattern[str]]:
    """Return patterns for any of the markers, and for the beginning of one at the end of a text."""
    prefixes = sorted({marker[:length] for marker in markers for length in range(1, len(marker) + 1)})
    return re.compile("|".join(map(re.escape, markers))), re.compile(rf"(?:{'|'.join(map(re.escape, prefixes))})\Z")
