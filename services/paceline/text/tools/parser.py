"""The streaming parser of tool calls, for every format in the table.

Text passes through until something looks like a call. A call starts once its name is a known tool and its arguments
begin; if that fails, the input is text after all.

The arguments of a complete call are a valid JSON object, with one exception: if a model writes JSON that cannot be
repaired without guessing, it is passed on, so that the client can report the error to the model.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from paceline.text.tools.formats import FORMATS
from paceline.text.tools.literals import LiteralReader
from paceline.text.tools.scanner import MAX_TEXT_CHARS, PROBATION_CHARS, SPACE, Mismatch, Parse, Scanner, run_without
from paceline.text.tools.syntax import BareKeys, CallObject, Keywords, Layout, Tags
from paceline.text.tools.tags import TagReader
from paceline.text.tools.value_types import ValueType
from paceline.types.chat import ToolDelta

_MAX_CALL_MEMBERS = 16


class ToolCallParser:
    """A streaming tool-call parser for one output.

    Args:
        format_name: A key of ``FORMATS``.
        tools: The schema of each available tool's arguments, by its name.
    """

    def __init__(self, format_name: str, tools: Mapping[str, Any]) -> None:
        self._format = FORMATS[format_name]
        self._tools = tools
        self._types: dict[str, ValueType] = {}
        self._scanner = Scanner()
        self._tag_readers = {
            layout.call: TagReader(self._scanner, layout, layout.arguments)
            for layout in self._format.layouts
            if isinstance(layout.arguments, Tags)
        }
        self._parser = self._output()

    @property
    def in_arguments(self) -> bool:
        """Whether the output so far ends within the arguments of a call."""
        return self._scanner.in_arguments

    def feed(self, text: str) -> list[ToolDelta]:
        """Parse more output text and return the deltas that are now certain."""
        self._scanner.append(text)
        next(self._parser, None)
        return self._scanner.drain()

    def finish(self) -> list[ToolDelta]:
        """Signal the end of the output and return the remaining deltas."""
        self._scanner.ended = True
        return self.feed("")

    def _output(self) -> Parse[None]:
        scanner = self._scanner
        yield from scanner.space()
        is_json = (yield from scanner.peek()) in ("{", "[")  # a structured answer may describe calls
        called = yield from self._try([layout for layout in self._format.layouts if layout.leading])
        is_prose = called or not is_json
        layouts = [layout for layout in self._format.layouts if layout.trigger and (is_prose or not layout.after_prose)]
        initials = "".join(sorted({layout.trigger[0] for layout in layouts}))
        plain = run_without(initials + SPACE)
        while (yield from scanner.peek()):
            if not scanner.available(plain):
                yield from scanner.space()  # it is dropped if a call follows
                char = yield from scanner.peek()
                if char in initials and (yield from self._try(layouts)):
                    continue
                scanner.position += len(char)
            scanner.emit_pending()
        scanner.emit_pending()

    def _try(self, layouts: Sequence[Layout]) -> Parse[bool]:
        """Read calls in the first layout that fits. If none does, consume nothing."""
        scanner = self._scanner
        start = scanner.position
        for layout in layouts:
            triggered = yield from scanner.accept(layout.trigger)
            scanner.position = start
            if triggered and (yield from scanner.match(layout.begin)) is not None and (yield from self._call(layout)):
                yield from self._further_calls(layout)
                return True
            scanner.position = start
        return False

    def _further_calls(self, first: Layout) -> Parse[None]:
        scanner = self._scanner
        layouts = [layout for layout in self._format.layouts if layout.begin == first.begin]
        scanner.hit_end = False
        while (yield from scanner.match(first.separator)) is not None:
            for layout in layouts:
                if (yield from self._call(layout)):
                    break
            else:
                break
        if scanner.hit_end and (first.begin or first.leading):  # the cut-off rest of a list is not text
            yield from self._rest(as_arguments=False)
        if not first.end or (yield from scanner.match(first.end)) is None:
            scanner.position = scanner.pending_from
            yield from self._close(first.end)
        for stop in self._format.stops:
            yield from scanner.match(stop)
        yield from scanner.space()
        scanner.drop_pending()

    def _call(self, layout: Layout) -> Parse[bool]:
        """Read one call, or else consume nothing."""
        scanner = self._scanner
        start, num_calls = scanner.position, scanner.num_calls
        try:
            head = yield from scanner.expect(layout.call)
            if isinstance(layout.arguments, CallObject):
                yield from self._call_object(layout.arguments, exact=layout.after_prose)
            else:
                yield from self._arguments(layout, head["name"])
        except Mismatch:
            scanner.withdraw()
            if scanner.num_calls == num_calls:
                scanner.position = start
                return False
            scanner.position = scanner.pending_from
            if scanner.in_arguments or scanner.hit_end:  # arguments that cannot be read have no known end
                is_cut_tag = scanner.hit_end and isinstance(layout.arguments, Tags)
                yield from self._rest(as_arguments=scanner.in_arguments and not is_cut_tag)
        yield from self._close(layout.call_end)
        return True

    def _close(self, pattern: str) -> Parse[None]:
        """Drop a closing pattern, which may be missing or cut off."""
        scanner = self._scanner
        scanner.hit_end = False
        if (yield from scanner.match(pattern)) is None and scanner.hit_end:
            yield from self._rest(as_arguments=False)
        scanner.drop_pending()

    def _rest(self, *, as_arguments: bool) -> Parse[None]:
        while (yield from self._scanner.peek()):
            text = self._scanner.available(run_without(""))
            self._scanner.write(text if as_arguments else "")
        self._scanner.drop_pending()

    def _arguments(self, layout: Layout, name: str) -> Parse[None]:
        scanner, syntax = self._scanner, layout.arguments
        if isinstance(syntax, Keywords) and name not in self._tools:
            name = name.removesuffix(".call")  # Llama's built-in tools
        self._require_known(name)
        if isinstance(syntax, Tags):
            if name not in self._types:
                self._types[name] = ValueType(self._tools[name], self._tools[name])
            yield from self._tag_readers[layout.call].read(name, self._types[name])
        elif isinstance(syntax, Keywords):
            if (yield from scanner.peek()) != "(":
                raise Mismatch
            scanner.hold(PROBATION_CHARS, call=name)  # it may be code, with expressions as arguments
            yield from LiteralReader(scanner, keywords=True).read()
            scanner.release()
        else:
            yield from self._object(name, syntax.quote if isinstance(syntax, BareKeys) else "")
        scanner.in_arguments = False

    def _object(self, name: str, quote: str = "") -> Parse[None]:
        """Start a call and read its arguments: an object, which is streamed, a string that contains one, or null."""
        scanner = self._scanner
        yield from scanner.space()
        if (yield from scanner.peek()) == "{":
            scanner.start_call(name)
            reader = LiteralReader(scanner, quote=quote)
            try:
                yield from reader.read()
            except Mismatch:
                if quote:
                    raise
                yield from reader.copy_malformed()
            scanner.in_arguments = False
        else:
            start = scanner.position
            raw = yield from self._buffered_value()
            if raw == "null" != scanner.since(start):  # the word "none"
                raise Mismatch
            self._whole_call(name, raw)

    def _call_object(self, syntax: CallObject, *, exact: bool) -> Parse[None]:
        """Read ``{"name": …, "arguments": {…}}``. Unless ``exact``, the keys may be in any order and among others."""
        scanner = self._scanner
        name, early_arguments, called = "", "null", False
        yield from scanner.expect("{")
        for index in range(_MAX_CALL_MEMBERS):
            key = (yield from scanner.expect('"$key"~:'))["key"]
            if exact and not called and key != (syntax.name_key, syntax.arguments_key)[index]:
                raise Mismatch
            is_arguments = key in (syntax.arguments_key, "arguments", "parameters") and not called
            if key == syntax.name_key and not called:
                name = self._require_known((yield from scanner.expect('"$name"'))["name"])
            elif is_arguments and name:
                yield from self._object(name)
                called = True
            else:
                raw = yield from self._buffered_value()
                early_arguments = raw if is_arguments else early_arguments
            if (yield from scanner.match(",")) is None:
                break
        yield from scanner.expect("}")
        if not called:
            if exact:
                raise Mismatch
            self._whole_call(self._require_known(name), early_arguments)

    def _buffered_value(self) -> Parse[str]:
        yield from self._scanner.space()
        self._scanner.hold(MAX_TEXT_CHARS, may_stream=False)
        yield from LiteralReader(self._scanner).read()
        return self._scanner.withdraw() or ""

    def _whole_call(self, name: str, raw: str) -> None:
        arguments = _as_object(raw)
        self._scanner.start_call(name)
        self._scanner.write(arguments)
        self._scanner.in_arguments = False

    def _require_known(self, name: str) -> str:
        if name not in self._tools:
            raise Mismatch
        return name


def _as_object(raw: str) -> str:
    """Return the JSON object that a JSON value is, or holds as a string. Null is an empty one."""
    if raw == "null":
        return "{}"
    with suppress(ValueError, RecursionError):
        text: str = json.loads(raw).strip() if raw.startswith('"') else raw
        if isinstance(json.loads(text.encode().decode()), dict):  # an escape may have produced a lone surrogate
            return text
    raise Mismatch
