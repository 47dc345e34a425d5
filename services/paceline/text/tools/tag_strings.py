"""Finds the end of a string that stands between tags, neither quoted nor escaped.

- A closing tag ends it only if another argument or the end of the call follows.
- If the closing tag is missing, it ends where an expected argument opens, or where the call ends.
- Either may be text that the string quotes. That is so if a later closing tag would be left without an opening one.
"""

import re

from paceline.text.tools.literals import escaped
from paceline.text.tools.scanner import MAX_KEY_CHARS, Mismatch, Parse, Scanner, run_without
from paceline.text.tools.syntax import fill
from paceline.text.tools.tag_boundaries import Evidence, Members, TagBoundaries

_INDENT = re.compile("[ \t]*")


class Truncated(Exception):
    """The output ends within the arguments."""


class TagString:
    """Reads one string, and writes it as JSON.

    Args:
        is_typed: The schema allows nothing but a string.
        on_own_line: Its opening tag began a line, so the other tags of the call should as well.
        is_enforced: No tag can be missing.
    """

    def __init__(
        self,
        scanner: Scanner,
        ends: TagBoundaries,
        members: Members,
        key: str,
        *,
        is_typed: bool,
        on_own_line: bool,
        is_enforced: bool,
    ) -> None:
        self.is_ambiguous = False
        """Whether the input has another reading, in which the string differs."""
        self._scanner = scanner
        self._ends = ends
        self._tags = ends.tags
        self._members = members
        self._key = key
        self._is_typed = is_typed
        self._on_own_line = on_own_line
        self._is_enforced = is_enforced
        self._closing = fill(self._tags.closing, key=key)
        # A file in XML may have elements of the same name, whose start tags are not ours.
        is_xml = "</" in self._closing
        self._element_start = self._closing.replace("</", "<").removesuffix(">") if is_xml else ends.opening_start
        self._num_open_elements = 0
        self._num_open_tags = 0  # complete opening tags
        self._has_stray_closing = False
        self._previous = ""

    def read(self) -> Parse[None]:
        """Raises Truncated, or Mismatch if the string has no end."""
        scanner = self._scanner
        plain = run_without("\n" + self._ends.initials)
        scanner.write('"')
        while (yield from scanner.peek()):
            start = scanner.position
            if not scanner.available(plain) and (yield from self._at_end()):
                scanner.write('"')
                return
            text = scanner.since(start)
            self._previous = text[-1]
            scanner.write(escaped(text))
        raise Truncated

    def _at_end(self) -> Parse[bool]:
        """Consume the end of the string if it is next. Otherwise consume some of its text."""
        scanner = self._scanner
        after_break = yield from scanner.accept("\n")
        if (self._tags.padding or not after_break) and (yield from scanner.accept(self._closing)):
            return (yield from self._closing_is_real())
        if after_break:
            yield from scanner.span(_INDENT, MAX_KEY_CHARS)
            char = yield from scanner.peek()
            if not char or char not in self._ends.initials or (yield from scanner.sees_text(self._closing)):
                return False
            if not (self._tags.padding or (self._tags.after and self._on_own_line)):
                return False  # the line break is the string's, whatever follows
        tag_start = scanner.position
        if not self._is_enforced and (yield from self._closing_is_missing(after_break=after_break)):
            # A blank line is either the string's last line break, or what is left of the tag's line.
            self.is_ambiguous |= bool(self._tags.padding) and after_break and self._previous == "\n"
            self.is_ambiguous |= self._has_stray_closing
            return True
        if scanner.position == tag_start:
            self._num_open_tags += (yield from self._ends.at_opening()) is not None
            self._num_open_elements += yield from scanner.sees_text(self._element_start)
            scanner.position += 1
        return False

    def _closing_is_real(self) -> Parse[bool]:
        """Decide whether the closing tag just read ends the string. If not, consume what is known to be within it."""
        scanner, members = self._scanner, self._members
        scanner.hit_end = False
        at_end = yield from self._ends.at_end(members)
        tag = None if at_end else (yield from self._ends.at_opening())
        if not at_end and tag is None:
            if scanner.hit_end:
                return True
            yield from self._note_closing()
            return False
        if self._tags.item:  # the closing tag has the key in it, and so may one further out
            return True
        is_paired = self._num_open_tags > 0
        if tag and members.may_follow(tag["key"]) and not is_paired:
            return True
        evidence = yield from self._search(past_pairs=is_paired or not at_end)
        if evidence is Evidence.NONE and is_paired:
            self._num_open_tags -= 1
            return False
        return evidence is not Evidence.QUOTED

    def _note_closing(self) -> Parse[None]:
        """Account for a closing tag within the string."""
        scanner = self._scanner
        self._num_open_tags = max(self._num_open_tags - 1, 0)
        if self._num_open_elements:
            self._num_open_elements -= 1
        elif not self._is_enforced:
            self._has_stray_closing = True
            char = yield from scanner.peek()
            is_in_place = char in "\r\n" if self._on_own_line else char != " "
            self._members.may_lack_opening |= is_in_place or self._members.depth > 0
            if is_in_place and (yield from scanner.sees(self._ends.opening_start)) is not None:
                self.is_ambiguous |= not self._tags.item  # a malformed opening tag follows

    def _closing_is_missing(self, *, after_break: bool) -> Parse[bool]:
        """Decide whether the string ends before the tag that is next. If not, consume what is known to be within it."""
        ends, members = self._ends, self._members
        follows_padding = bool(self._tags.padding) and not self._previous
        is_in_place = after_break or follows_padding or not self._on_own_line
        if not members.depth:
            if (yield from ends.at_call_end()):
                return (yield from self._search()) is Evidence.REAL
            if is_in_place and (yield from ends.at_call()) is not None:
                is_real = (yield from self._search()) is Evidence.REAL
                self.is_ambiguous |= is_real  # the model may have abandoned the string
                return is_real
            tag = yield from ends.at_opening()
            if is_in_place and tag and members.may_follow(tag["key"]):
                return (yield from self._search(doubted_key=tag["key"])) is Evidence.REAL
        if self._tags.item and (yield from self._scanner.sees_text(ends.opening_start)):
            yield from self._require_quoted()
        return False

    def _require_quoted(self) -> Parse[None]:
        """Where tags nest, one within a string is more likely a sign that another is missing."""
        if not self._is_typed or (yield from self._search()) is Evidence.REAL:
            raise Mismatch

    def _search(self, *, past_pairs: bool = True, doubted_key: str = "") -> Parse[Evidence]:
        start = self._scanner.position
        evidence = yield from self._ends.search(
            self._members, self._key, past_pairs=past_pairs, doubted_key=doubted_key
        )
        if self._scanner.position > start:
            self._num_open_tags = self._num_open_elements = 0
        return evidence
