"""Streams arguments that stand between tags as a JSON object.

Strings are neither quoted nor escaped, which leaves two things to decide.

- The type of a value comes from the schema. Where that allows a string and another type, text that reads as the other
  type has it. Text that cannot be read as anything else is a string, whatever the schema says.
- A closing tag ends a value only if another argument or the end of the call follows. If that may itself be quoted
  text, the reader looks ahead for a closing tag that would be left without an opening one.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field

from paceline.text.tools.literals import LiteralReader, escaped
from paceline.text.tools.scanner import MAX_TEXT_CHARS, PROBATION_CHARS, Mismatch, Parse, Scanner, run_without
from paceline.text.tools.syntax import Layout, Tags, fill, split_pattern
from paceline.text.tools.value_types import KINDS, ValueType

_MAX_DEPTH = 64
_CONTAINERS = {"[": "array", "{": "object"}
_LITERAL_STARTS = frozenset("[{-0123456789tfnTFN")
_EMPTY = {"array": "[]", "object": "{}", "null": "null"}


@dataclass(slots=True)
class _Container:
    """An object or array that is being read."""

    type: ValueType
    end: str
    depth: int = 0
    is_array: bool = False
    seen: set[str] = field(default_factory=set)


class TagReader:
    """Reads the arguments of one output's calls in one layout."""

    def __init__(self, scanner: Scanner, layout: Layout, tags: Tags) -> None:
        self._scanner = scanner
        self._layout = layout
        self._tags = tags
        self._opening_start = split_pattern(tags.opening)[0]
        self._balanced_until = 0  # no input is searched twice for an unmatched closing tag

    def read(self, name: str, schema: ValueType) -> Parse[None]:
        """Start a call and read its arguments. Raises Mismatch, before the call starts if no arguments follow."""
        arguments = _Container(schema, self._tags.end)
        start = self._scanner.position
        if not (yield from self._end(arguments)) and not (yield from self._opening()):
            raise Mismatch
        self._scanner.position = start
        self._scanner.start_call(name)
        yield from self._members(arguments)

    def _members(self, container: _Container) -> Parse[None]:
        scanner = self._scanner
        scanner.write("[" if container.is_array else "{")
        count = 0
        while not (yield from self._end(container)):
            tag = yield from self._opening()
            if tag is None:
                raise Mismatch
            key = tag["key"] if tag["key"] in container.type.keys else tag["key"].strip()
            container.seen.add(key)
            yield from scanner.accept(self._tags.padding)
            scanner.write((", " if count else "") + ("" if container.is_array else f'"{escaped(key)}": '))
            expected = container.type.element(count) if container.is_array else container.type.member(key)
            yield from self._value(container, tag, expected)
            count += 1
        scanner.write("]" if container.is_array else "}")

    def _opening(self) -> Parse[dict[str, str] | None]:
        tag = yield from self._scanner.match(self._tags.opening)
        return None if tag and self._tags.item and tag["key"].startswith("/") else tag

    def _end(self, container: _Container) -> Parse[bool]:
        """Consume the end of a container. Models sometimes skip it and close the enclosing tag."""
        scanner = self._scanner
        start = scanner.position
        yield from scanner.space()
        if (yield from scanner.accept(container.end)):
            return True
        enclosing = "" if container.depth else self._layout.call_end or self._layout.end
        skipped = bool(enclosing) and (yield from scanner.match(enclosing)) is not None
        scanner.position = start
        return skipped

    def _value(self, container: _Container, tag: dict[str, str], expected: ValueType) -> Parse[None]:
        scanner, tags = self._scanner, self._tags
        closing = fill(tags.closing, key=tag["key"])
        labelled = {kind for kind, label in tags.labels.items() if label == tag["type"]} or set(KINDS)
        kinds = expected.kinds & labelled or expected.kinds
        start = scanner.position
        if tags.item and kinds != {"string"} and container.depth < _MAX_DEPTH:
            child = yield from self._opening()
            scanner.position = start
            if child:
                is_array = "array" in kinds and tags.item not in expected.keys and child["key"] == tags.item
                yield from self._members(_Container(expected, closing, container.depth + 1, is_array))
                return
        if "string" not in kinds and (empty := next((_EMPTY[kind] for kind in _EMPTY if kind in kinds), None)):
            if (yield from self._closing(container, closing)):
                scanner.write(empty)
                return
            scanner.position = start
        char = yield from scanner.peek()
        if "string" not in kinds or ("string" not in labelled and char in ('"', "n")):
            if (yield from self._literal(container, closing, None)):
                return
        elif kinds != {"string"} and char in _LITERAL_STARTS:
            may_be_literal = char not in _CONTAINERS or (_CONTAINERS[char] in kinds and not tags.item)
            if may_be_literal and (yield from self._literal(container, closing, expected)):
                return
        scanner.position = start
        opening = fill(tags.opening, key=tag["key"]) if tags.item else self._opening_start
        yield from self._string(container, opening, closing)

    def _literal(self, container: _Container, closing: str, union: ValueType | None) -> Parse[bool]:
        """Try to read a value as a literal. If a ``union`` also allows a string, it must be exactly one that fits."""
        scanner = self._scanner
        start = scanner.position
        scanner.hold(MAX_TEXT_CHARS if union else PROBATION_CHARS)
        try:
            if union is None:
                yield from scanner.space()
            yield from LiteralReader(scanner).read()
            end = scanner.position
            closed = yield from self._closing(container, closing)
        except Mismatch:
            closed = False
        text = scanner.withdraw()
        if text is None:  # too long to be taken back
            if not closed:
                raise Mismatch
            return True
        if closed and union:
            source, value = scanner.since(start), json.loads(text)
            spellings = (text, repr(value)) if self._tags.python else (text,)
            is_exact = source[: end - start] in spellings
            is_alone = source[end - start :] in (closing, self._tags.padding + closing)
            closed = is_exact and is_alone and union.admits(value) and not union.lists(source[: end - start])
        if closed:
            scanner.write(text)
        return closed

    def _closing(self, container: _Container, closing: str) -> Parse[bool]:
        """Consume the closing tag of a value that is not a string. It may be missing before another tag."""
        scanner = self._scanner
        yield from scanner.space()
        is_closed = yield from scanner.accept(closing)
        start = scanner.position
        scanner.hit_end = False
        continues = (yield from self._end(container)) or (yield from self._opening()) is not None
        scanner.position = start
        return continues or (is_closed and scanner.hit_end)

    def _string(self, container: _Container, opening: str, closing: str) -> Parse[None]:
        scanner, padding = self._scanner, self._tags.padding
        plain = run_without(padding[:1] + opening[0] + closing[0] + self._tags.end[0])
        quotes_tags = False
        scanner.write('"')
        while (yield from scanner.peek()):
            start = scanner.position
            if not scanner.available(plain):
                yield from scanner.accept(padding)
                if (yield from scanner.accept(closing)):
                    if (yield from self._ends_string(container, opening, closing, quotes_tags)):
                        break
                elif (yield from scanner.accept(opening)):
                    quotes_tags = True
                elif (yield from self._ends_output()):
                    break
                else:
                    scanner.position = start + 1
            scanner.write(escaped(scanner.since(start)))
        else:
            raise Mismatch
        scanner.write('"')

    def _ends_output(self) -> Parse[bool]:
        """Return whether only the end of the call remains, so that the model has left out the last closing tag."""
        scanner = self._scanner
        start = scanner.position
        ends = yield from scanner.accept(self._tags.end)
        if ends := ends and (yield from scanner.match(self._layout.call_end + self._layout.end)) is not None:
            yield from scanner.space()
            ends = not (yield from scanner.peek())
        scanner.position = start
        return ends

    def _ends_string(self, container: _Container, opening: str, closing: str, quotes_tags: bool) -> Parse[bool]:
        """Decide whether the closing tag just read ends a string. If not, consume what is known to be within it."""
        scanner = self._scanner
        start = scanner.position
        scanner.hit_end = False
        at_end = yield from self._end(container)
        tag = None if at_end else (yield from self._opening())
        scanner.position = start
        if not at_end and tag is None:
            return scanner.hit_end
        if self._tags.item:  # the closing tag has the key in it, and so may one further out
            return True
        if tag and tag["key"] not in container.seen:
            declared = container.type.keys
            if tag["key"] in declared or not (declared or quotes_tags):
                return True
        return not (yield from self._skip_to_unmatched(opening, closing, past_pairs=quotes_tags or not at_end))

    def _skip_to_unmatched(self, opening: str, closing: str, *, past_pairs: bool) -> Parse[bool]:
        """Advance to the next closing tag that has no opening one, if there is one nearby."""
        scanner, padding = self._scanner, self._tags.padding
        start = scanner.position
        if start < self._balanced_until:
            return False
        plain = run_without(padding[:1] + opening[0] + closing[0])
        depth = 0
        while (room := start + MAX_TEXT_CHARS - scanner.position) > 0 and (yield from scanner.peek()):
            here = scanner.position
            if scanner.available(plain, room):
                continue
            yield from scanner.accept(padding)
            if (yield from scanner.accept(closing)):
                if depth:
                    depth -= 1
                elif (yield from self._tag_follows()):
                    scanner.position = here
                    return True
            elif (yield from scanner.accept(opening)):
                if not past_pairs:
                    break
                depth += 1
            else:
                scanner.position = here + 1
        self._balanced_until, scanner.position = scanner.position, start
        return False

    def _tag_follows(self) -> Parse[bool]:
        """Return whether the call could go on here. Prose after a call may mention a closing tag too."""
        start = self._scanner.position
        follows = (yield from self._scanner.match(self._tags.end)) is not None or bool((yield from self._opening()))
        self._scanner.position = start
        return follows
