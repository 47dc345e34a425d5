"""Streams arguments that stand between tags as a JSON object.

The type of a value comes from the schema. Where that allows a string and another type, text that reads as the other
type has it. Text that cannot be read as anything else is a string, whatever the schema says. ``tag_strings`` finds the
end of a string.

Arguments that have several readings, or none, are passed on as written.
"""

import json

from paceline.text.tools.literals import LiteralReader, escaped
from paceline.text.tools.scanner import MAX_TEXT_CHARS, PROBATION_CHARS, Mismatch, Mode, Parse, Scanner, run_without
from paceline.text.tools.syntax import fill
from paceline.text.tools.tag_boundaries import Members, TagBoundaries
from paceline.text.tools.tag_strings import TagString, Truncated
from paceline.text.tools.value_types import KINDS, ValueType

_MAX_DEPTH = 64
_CONTAINERS = {"[": "array", "{": "object"}
_LITERAL_STARTS = frozenset("[{-0123456789tfnTFN")
_EMPTY = {"array": "[]", "object": "{}", "null": "null"}


class TagReader:
    """Reads the arguments of one call.

    Args:
        is_enforced: A grammar constrains the call, so no tag can be missing.
    """

    def __init__(self, scanner: Scanner, ends: TagBoundaries, *, is_enforced: bool) -> None:
        self._scanner = scanner
        self._ends = ends
        self._tags = ends.tags
        self._is_enforced = is_enforced
        self._on_own_line = False  # of the latest opening tag
        self._probation = scanner.hold(PROBATION_CHARS)

    def read(self, schema: ValueType) -> Parse[bool]:
        """Return whether the arguments end before the output does."""
        scanner = self._scanner
        arguments = Members(schema, self._tags.end)
        try:
            yield from self._members(arguments)
        except Mismatch:
            self._pass_on()
            return (yield from self._copy_to_end(arguments))
        except Truncated:
            scanner.release_all()
            while (yield from scanner.peek()):  # a part of a tag
                scanner.available(run_without(""))
            scanner.write("")
            return False
        scanner.release_all()
        return True

    def _pass_on(self) -> None:
        scanner = self._scanner
        scanner.stop_converting(Mode.AS_WRITTEN, after_json=not scanner.is_held(self._probation))

    def _copy_to_end(self, arguments: Members) -> Parse[bool]:
        scanner = self._scanner
        plain = run_without(self._ends.initials)
        while (yield from scanner.peek()):
            if not scanner.available(plain):
                if (yield from self._ends.end(arguments)):
                    scanner.write("")
                    return True
                scanner.position += 1
            scanner.write("")
        scanner.write("")
        return False

    def _members(self, members: Members) -> Parse[None]:
        scanner = self._scanner
        scanner.write("[" if members.is_array else "{")
        count = 0
        while tag := (yield from self._next_member(members)):
            key = tag["key"] if tag["key"] in members.type.keys else tag["key"].strip()
            is_misplaced = key != self._tags.item if members.is_array else key in members.seen
            if is_misplaced:
                self._pass_on()
            members.seen.add(key)
            yield from scanner.accept(self._tags.padding)
            scanner.write((", " if count else "") + ("" if members.is_array else f'"{escaped(key)}": '))
            expected = members.type.element(count) if members.is_array else members.type.member(key)
            yield from self._value(members, tag, expected)
            count += 1
        is_complete = bool(members.type.keys) and members.type.keys <= members.seen
        if members.may_lack_opening and not is_complete:
            self._pass_on()
        scanner.write("]" if members.is_array else "}")

    def _next_member(self, members: Members) -> Parse[dict[str, str] | None]:
        """Consume and return an opening tag, or consume the end of the members."""
        scanner = self._scanner
        start = scanner.position
        scanner.hit_end = False
        if (yield from self._ends.end(members)):
            return None
        tag = yield from self._ends.opening()
        if tag is None:
            raise Truncated if scanner.hit_end else Mismatch
        source = scanner.since(start)
        has_two_parts = "\n" in self._tags.opening  # the first may follow a line break that is the head's
        self._on_own_line = "\n" in (source.lstrip() if has_two_parts else source)
        return tag

    def _value(self, members: Members, tag: dict[str, str], expected: ValueType) -> Parse[None]:
        scanner, tags = self._scanner, self._tags
        closing = fill(tags.closing, key=tag["key"])
        labelled = {kind for kind, label in tags.labels.items() if label == tag["type"]} or set(KINDS)
        kinds = expected.kinds & labelled or expected.kinds
        start = scanner.position
        may_nest = tags.item and kinds != {"string"} and members.depth < _MAX_DEPTH
        if may_nest and (child := (yield from self._ends.at_opening())):
            is_array = "array" in kinds and tags.item not in expected.keys and child["key"] == tags.item
            yield from self._members(Members(expected, closing, members.depth + 1, is_array))
            return
        if "string" not in kinds and (empty := next((_EMPTY[kind] for kind in _EMPTY if kind in kinds), None)):
            if (yield from self._closing(members, closing)):
                scanner.write(empty)
                return
            scanner.position = start
        char = yield from scanner.peek()
        if "string" not in kinds or ("string" not in labelled and char in ('"', "n")):
            if (yield from self._literal(members, closing, None)):
                return
        elif kinds != {"string"} and char in _LITERAL_STARTS:
            may_be_literal = char not in _CONTAINERS or (_CONTAINERS[char] in kinds and not tags.item)
            if may_be_literal and (yield from self._literal(members, closing, expected)):
                return
        scanner.position = start
        yield from self._string(members, tag["key"], is_typed=kinds == {"string"})

    def _string(self, members: Members, key: str, *, is_typed: bool) -> Parse[None]:
        string = TagString(
            self._scanner,
            self._ends,
            members,
            key,
            is_typed=is_typed,
            on_own_line=self._on_own_line,
            is_enforced=self._is_enforced,
        )
        yield from string.read()
        if string.is_ambiguous:
            self._pass_on()

    def _literal(self, members: Members, closing: str, union: ValueType | None) -> Parse[bool]:
        """Try to read a value as a literal. If a ``union`` also allows a string, it must be exactly one that fits."""
        scanner = self._scanner
        start = scanner.position
        hold = scanner.hold(MAX_TEXT_CHARS if union else PROBATION_CHARS)
        reader = LiteralReader(scanner, closing)
        scanner.hit_end = False
        try:
            if union is None:
                yield from scanner.space()
            yield from reader.read()
            end = scanner.position
            closed = yield from self._closing(members, closing)
        except Mismatch:
            closed = False
        text = scanner.withdraw(hold)
        if text is None:  # too long to be taken back
            self._end_streamed_literal(reader, is_closed=closed)
            return True
        if closed and union:
            source = scanner.since(start)
            literal, rest = source[: end - start], source[end - start :]
            value = json.loads(text)
            spellings = (text, repr(value)) if self._tags.python else (text,)
            is_alone = rest in (closing, self._tags.padding + closing, "")
            closed = literal in spellings and is_alone and union.admits(value) and not union.lists(literal)
        if closed:
            scanner.write(text)
        return closed

    def _end_streamed_literal(self, reader: LiteralReader, *, is_closed: bool) -> None:
        scanner = self._scanner
        if is_closed:
            scanner.release_all()
            return
        lacks_quote = reader.is_holding and scanner.ended_turn
        if scanner.hit_end and not lacks_quote:
            raise Truncated
        scanner.position = scanner.pending_from
        raise Mismatch

    def _closing(self, members: Members, closing: str) -> Parse[bool]:
        """Consume the closing tag of a value that is not a string. It may be missing before another tag."""
        scanner = self._scanner
        is_closed = yield from scanner.skip(closing)
        scanner.hit_end = False
        continues = (yield from self._ends.at_end(members)) or (yield from self._ends.at_opening()) is not None
        return continues or (is_closed and scanner.hit_end)
