"""Finds tool calls that a model makes without closing its reasoning."""

from collections import deque
from collections.abc import Callable, Sequence

from paceline.common.types.chat import ParsedCall, ParsedText, ToolDelta
from paceline.text.tools.parser import ToolCallParser


class UnclosedCalls:
    """Holds back reasoning for as long as it reads as tool calls and nothing else.

    Models also write calls that they only consider. A call is therefore meant only if the model ends its turn with it.

    Args:
        openers: The texts with which a call can begin.
    """

    def __init__(self, openers: Sequence[str], make_parser: Callable[[], ToolCallParser]) -> None:
        self._openers = tuple(openers)
        self._initials = frozenset(opener[0] for opener in openers)
        self._make_parser = make_parser
        self._parser: ToolCallParser | None = None
        self._held: list[str] = []
        self._unread: deque[str] = deque()
        self._has_call = False

    @property
    def in_arguments(self) -> bool:
        """Whether the next text may become part of a call's arguments."""
        return self._parser is not None and self._parser.may_be_in_arguments

    def feed(self, text: str) -> str:
        """Append reasoning, and return the text that is certain to be reasoning."""
        if not self._held and self._initials.isdisjoint(text):
            return text
        self._unread.extend(text)
        reasoning = []
        while self._unread:
            reasoning.append(self._feed_character(self._unread.popleft()))
        return "".join(reasoning)

    def ends_with_calls(self) -> bool:
        """Signal the end of the output, and return whether the held text is complete calls."""
        parser = self._parser
        return parser is not None and self._only_calls(parser.finish()) and self._has_call and not parser.in_arguments

    def release(self) -> str:
        """Return the held text."""
        held = "".join(self._held)
        self._parser, self._held, self._has_call = None, [], False
        return held

    def _feed_character(self, character: str) -> str:
        if self._parser is None:
            return self._find_opener(character)
        self._held.append(character)
        if self._only_calls(self._parser.feed(character)):
            return ""
        # The parser may have looked ahead into another call before it knew that there is text.
        text_end = self._parser.text_end or len(self._held) - 1
        held = self.release()
        self._unread.extendleft(reversed(held[text_end:]))
        return held[:text_end]

    def _find_opener(self, character: str) -> str:
        text = tail = self.release() + character
        while not any(opener.startswith(tail) for opener in self._openers):
            tail = tail[1:]
        self._held = list(tail)
        if tail in self._openers:
            self._parser = self._make_parser()
            self._parser.feed(tail)
        return text.removesuffix(tail)

    def _only_calls(self, deltas: Sequence[ToolDelta]) -> bool:
        self._has_call |= any(isinstance(delta, ParsedCall) for delta in deltas)
        return not any(isinstance(delta, ParsedText) and delta.text.strip() for delta in deltas)
