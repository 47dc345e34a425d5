"""Recognises the tags around arguments, and tells them from tags that a value only quotes."""

from dataclasses import dataclass, field
from enum import Enum, auto

from paceline.text.tools.scanner import MAX_TEXT_CHARS, Parse, Scanner, run_without
from paceline.text.tools.syntax import Format, Layout, Tags, fill, split_pattern
from paceline.text.tools.value_types import ValueType


@dataclass(slots=True)
class Members:
    """An object or array of tagged values that is being read."""

    type: ValueType
    end: str
    depth: int = 0
    is_array: bool = False
    seen: set[str] = field(default_factory=set)
    may_lack_opening: bool = False  # a string holds a closing tag that may be another member's

    def may_follow(self, key: str) -> bool:
        """Return whether a member with this key is still expected."""
        return key not in self.seen and (key in self.type.keys or not self.type.keys)


class Evidence(Enum):
    """What later tags say about one within a string."""

    QUOTED = auto()  # the string's own closing tag is yet to come
    REAL = auto()
    NONE = auto()  # the output was cut off, or the answer lies too far ahead


@dataclass(slots=True)
class _Search:
    key: str  # of the string
    closing: str
    members: Members
    past_pairs: bool
    doubted_key: str
    num_open_values: int = 0
    num_open_calls: int = 0


class TagBoundaries:
    """The tags of one layout. Methods whose names begin with ``at`` consume nothing."""

    def __init__(self, scanner: Scanner, entry: Format, layout: Layout, tags: Tags) -> None:
        self.tags = tags
        self.opening_start = split_pattern(tags.opening)[0]
        self._scanner = scanner
        self._layout = layout
        self._enclosing = layout.call_end or layout.end
        self._heads = [other.call for other in entry.alternatives(layout) if other.arguments == tags]
        patterns = (tags.opening, tags.closing, tags.end, self._enclosing.strip(), *self._heads)
        self.initials = "".join(sorted({pattern[:1] for pattern in patterns}))

    def opening(self) -> Parse[dict[str, str] | None]:
        """Consume whitespace and an opening tag, if they are next, and return its key and type."""
        start = self._scanner.position
        tag = yield from self._scanner.match(self.tags.opening)
        if tag and self.tags.item and tag["key"].startswith("/"):
            self._scanner.position = start
            return None
        return tag

    def at_opening(self) -> Parse[dict[str, str] | None]:
        start = self._scanner.position
        tag = yield from self.opening()
        self._scanner.position = start
        return tag

    def end(self, members: Members) -> Parse[bool]:
        """Consume the end of a container. Models sometimes skip that of a call, and go on with what follows it."""
        if (yield from self._scanner.skip(members.end)):
            return True
        if members.depth:
            return False
        return (yield from self._at_enclosing()) or (yield from self.at_call()) is not None

    def at_end(self, members: Members) -> Parse[bool]:
        start = self._scanner.position
        found = yield from self.end(members)
        self._scanner.position = start
        return found

    def at_arguments(self) -> Parse[bool]:
        """Return whether what follows a call's head is an argument or the end of the call."""
        if (yield from self._scanner.sees(self.tags.end)) is not None or (yield from self._at_enclosing()):
            return True
        return (yield from self.at_opening()) is not None

    def at_call(self) -> Parse[str | None]:
        """Return the name of the call that is next, if one is."""
        start = self._scanner.position
        name = yield from self._head()
        if name is not None and not (yield from self.at_arguments()):
            name = None
        self._scanner.position = start
        return name

    def at_call_end(self) -> Parse[bool]:
        """Return whether the tags that end a call are next. Unlike ``at_end``, this needs all that the layout has."""
        scanner = self._scanner
        start = scanner.position
        has_end = (yield from scanner.match(self.tags.end)) is not None
        found = yield from self._at_enclosing()
        if has_end and not found:
            found = not self._enclosing or (yield from self._head()) is not None
        scanner.position = start
        return found

    def _at_enclosing(self) -> Parse[bool]:
        return bool(self._enclosing) and (yield from self._scanner.sees(self._enclosing)) is not None

    def _head(self) -> Parse[str | None]:
        for pattern in self._heads:
            if head := (yield from self._scanner.match(pattern)):
                return head["name"]
        return None

    # Searching

    def search(self, members: Members, key: str, *, past_pairs: bool = True, doubted_key: str = "") -> Parse[Evidence]:
        """Look ahead for an unmatched closing tag of the string argument ``key``, and advance to it if there is one.

        Such a tag shows that the string continues, so the tags before it are part of its text.

        Args:
            past_pairs: Whether to search beyond the next argument or call.
            doubted_key: The key of the opening tag at the current position, if there is one. If the call opens the same
                key again later, this tag is part of the string.
        """
        scanner = self._scanner
        if past_pairs and not scanner.may_search:
            return Evidence.NONE
        start = scanner.position
        search = _Search(key, fill(self.tags.closing, key=key), members, past_pairs, doubted_key)
        if doubted_key and not self.tags.item:
            yield from self.opening()
            search.num_open_values = 1
        plain = run_without(self.tags.padding[:1] + self.initials)
        evidence = yield from self._pass_call_end(search)
        while evidence is None:
            room = start + MAX_TEXT_CHARS - scanner.position
            if room <= 0:  # so much text within a value or a call is more likely that call's than quoted
                evidence = Evidence.REAL if search.num_open_values or search.num_open_calls else Evidence.NONE
            elif not (yield from scanner.peek()):
                evidence = Evidence.REAL if scanner.ended_turn else Evidence.NONE
            elif not scanner.available(plain, room):
                evidence = yield from self._search_step(search)
        if evidence is not Evidence.QUOTED or not (yield from self._at_closing(search.closing)):
            scanner.abandon_search(start)
        return evidence

    def _at_closing(self, closing: str) -> Parse[bool]:
        scanner = self._scanner
        return (yield from scanner.sees_text(self.tags.padding + closing)) or (yield from scanner.sees_text(closing))

    def _search_step(self, search: _Search) -> Parse[Evidence | None]:
        scanner = self._scanner
        start = scanner.position
        yield from scanner.accept(self.tags.padding)
        if (yield from scanner.accept(search.closing)):
            if not (search.num_open_calls or search.num_open_values):
                if (yield from self.at_end(search.members)) or (yield from self.at_opening()):
                    scanner.position = start  # prose after a call may mention a closing tag, but not before another
                    return Evidence.QUOTED
            elif not search.num_open_calls:
                search.num_open_values -= 1
            return (yield from self._pass_call_end(search))
        scanner.position = start
        return (yield from self._pass_other_tag(search))

    def _pass_other_tag(self, search: _Search) -> Parse[Evidence | None]:
        """Consume a tag that is not the string's closing one, or else one character."""
        scanner = self._scanner
        start = scanner.position
        if (yield from scanner.peek()) in self.initials:
            if (yield from self._at_unambiguous_call_end()):
                return (yield from self._pass_call_end(search))
            if not search.past_pairs and (yield from self._at_other_value()):
                return Evidence.REAL
            if (yield from self.at_call()) is not None:
                yield from self._head()
                search.num_open_calls += 1
                return (yield from self._pass_call_end(search))
            if not search.num_open_calls and (tag := (yield from self.opening())):
                return self._count_opening(search, tag["key"])
        scanner.position = start + 1
        return None

    def _at_unambiguous_call_end(self) -> Parse[bool]:
        pattern = self.tags.end if self.tags.item else f"{self.tags.end}~{self._enclosing.strip()}"
        return bool(self._enclosing) and (yield from self._scanner.sees(pattern)) is not None

    def _at_other_value(self) -> Parse[bool]:
        scanner = self._scanner
        start = scanner.position
        found = (yield from scanner.accept(self.opening_start)) or (yield from self._head()) is not None
        scanner.position = start
        return found

    def _count_opening(self, search: _Search, key: str) -> Evidence | None:
        if key == search.doubted_key and not search.num_open_values and not self.tags.item:
            return Evidence.QUOTED
        if key == search.key or not self.tags.item:  # with ``item``, each key has its own closing tag
            search.num_open_values += 1
        return None

    def _pass_call_end(self, search: _Search) -> Parse[Evidence | None]:
        """Consume the end of a call if it is next, and the head of one that follows it, whatever its arguments."""
        scanner, layout = self._scanner, self._layout
        start = scanner.position
        for pattern in (self.tags.end, layout.call_end, layout.end):
            yield from scanner.match(pattern)
        if scanner.position == start:
            return None
        search.num_open_calls = max(search.num_open_calls - 1, 0)
        search.doubted_key = ""
        yield from scanner.match(layout.begin)
        if (yield from self._head()) is None:
            return None
        if not search.past_pairs:
            return Evidence.REAL
        search.num_open_calls += 1
        return None
