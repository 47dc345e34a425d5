"""Recognises where one call ends and another begins, without consuming anything."""

from collections.abc import Iterator

from paceline.text.tools.scanner import Parse, Scanner
from paceline.text.tools.syntax import CallObject, Format, Keywords, Layout, is_gap, split_pattern
from paceline.text.tools.toolset import Toolset


class Boundaries:
    """The boundaries between the calls of one layout."""

    def __init__(self, scanner: Scanner, entry: Format, layout: Layout, tools: Toolset) -> None:
        self._scanner = scanner
        self._layout = layout
        self._tools = tools
        self._openers = entry.openers
        patterns = [layout.call_end, layout.separator, layout.end, *entry.stops, *entry.openers]
        patterns += [other.call.partition("$")[0] for other in entry.alternatives(layout) if other.marks_each_call]
        self.delimiters = tuple(dict.fromkeys(_markers(patterns)))
        """The markers that may stand before, between and after calls."""
        self.initials = "".join(sorted({delimiter[0] for delimiter in self.delimiters}))

    def at_delimiter(self) -> Parse[bool]:
        return self._at_any(self.delimiters)

    def at_opener(self) -> Parse[bool]:
        return self._at_any(self._openers)

    def at_next_element(self) -> Parse[bool]:
        """Return whether another call of a list follows. Nothing marks it, so it must look just like one."""
        scanner, layout = self._scanner, self._layout
        if layout.marks_each_call:
            return False
        start = scanner.position
        is_separated = (yield from scanner.match(layout.separator)) is not None
        if isinstance(layout.arguments, CallObject):
            found = yield from self._at_call_object(layout.arguments)
        elif isinstance(layout.arguments, Keywords):
            found = is_separated and (yield from self._at_declared(layout.call + "("))
        else:
            found = yield from self._at_declared(layout.call + "~{")
        scanner.position = start
        return found

    def _at_any(self, markers: tuple[str, ...]) -> Parse[bool]:
        char = yield from self._scanner.peek()
        for marker in markers:
            if marker[0] == char and (yield from self._scanner.sees_text(marker)):
                return True
        return False

    def _at_declared(self, pattern: str) -> Parse[bool]:
        head = yield from self._scanner.sees(pattern)
        return head is not None and self._tools.declares(self._tools.name_of(head["name"], self._layout))

    def _at_call_object(self, syntax: CallObject) -> Parse[bool]:
        scanner = self._scanner
        first = yield from scanner.match('{~"$key"~:')
        if first is None:
            return False
        if first["key"] == syntax.name_key:
            second = yield from scanner.match('"$name"~,~"$key"~:')
            if second is None:
                return (yield from self._at_declared('"$name"~}'))
            return second["key"] in syntax.argument_keys or self._tools.declares(second["name"])
        if first["key"] == "type":
            return (yield from scanner.match('"function"')) is not None
        return first["key"] in syntax.argument_keys or syntax.first.startswith(f'"{first["key"]}"')


def _markers(patterns: list[str]) -> Iterator[str]:
    """Yield the first literal part of each pattern that is more than punctuation."""
    for pattern in patterns:
        parts = [part.strip() for part in split_pattern(pattern) if not is_gap(part)]
        yield from [part for part in parts if len(part) > 1][:1]
