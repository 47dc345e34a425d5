"""Converts the text of one call that is written in brackets, as ``brackets`` delimits it.

All of that text must be understood for the arguments to be valid JSON. Otherwise it is text if the call has not started
yet, and is passed on as the call's arguments if it has.
"""

import json
import re
from contextlib import suppress
from dataclasses import dataclass

from paceline.text.tools.deltas import Deltas
from paceline.text.tools.literals import BareKeysReader, LiteralReader
from paceline.text.tools.python_literals import PythonReader
from paceline.text.tools.scanner import (
    MAX_TEXT_CHARS,
    PROBATION_CHARS,
    Hold,
    Mismatch,
    Mode,
    Parse,
    Scanner,
    run_without,
)
from paceline.text.tools.syntax import BareKeys, CallObject, Keywords, Layout
from paceline.text.tools.toolset import Toolset

# Members that APIs put beside a call's name. Any other might be an argument in the wrong place.
_ID = r'"(?:id|call_id|tool_call_id|index)"\s*:\s*(?:"[^"]*"|[0-9]+|null)'
_TYPE = r'"type"\s*:\s*"(?:function|function_call|tool_call|tool_use)"'
_METADATA = re.compile(f"{_ID}|{_TYPE}")
_WRAPPER_END = re.compile(rf"(?:\s*,\s*(?:{_ID}|{_TYPE}))*\s*\}}\Z")
_MAX_WRAPPER_END_CHARS = 256
_MAX_CALL_MEMBERS = 16


@dataclass(slots=True)
class Section:
    """The calls between one ``begin`` and its ``end``, so far."""

    layout: Layout
    has_call: bool = False
    has_text: bool = False  # an element was not a call

    @property
    def is_open_list(self) -> bool:
        """Whether more calls are expected, so that one that is cut off is not text."""
        return self.has_call and bool(self.layout.begin or self.layout.leading)


class Conversion:
    """Reads one call from the text that it is fed.

    Args:
        lead: The input before that text. It is dropped if this is a call.
        name: The tool's name, unless it is within the text.
    """

    def __init__(
        self, deltas: Deltas, tools: Toolset, section: Section, layout: Layout, *, lead: str, name: str
    ) -> None:
        self._deltas = deltas
        self._tools = tools
        self._section = section
        self._layout = layout
        self._name = name
        self._index = deltas.num_calls
        self._scanner = Scanner(deltas)
        self._scanner.append(lead)
        self._scanner.position = len(lead)
        self._probation: Hold | None = None  # of arguments that are not written as JSON
        self._is_cut = False
        self._lacks_brace = False
        self._parser = self._run()

    @property
    def is_text(self) -> bool:
        return self._scanner.mode is Mode.TEXT

    def feed(self, text: str) -> None:
        self._scanner.append(text)
        next(self._parser, None)

    def finish(self, *, is_cut: bool) -> None:
        """Signal the end of the call's text. If ``is_cut``, the output ended before the call did."""
        self._is_cut = is_cut
        self._scanner.ended = True
        self.feed("")

    def _run(self) -> Parse[None]:
        try:
            yield from self._call()
        except Mismatch:
            yield from self._give_up()
            self._deltas.in_arguments &= self._is_cut
        else:
            self._scanner.release_all()
            self._deltas.in_arguments = False

    def _call(self) -> Parse[None]:
        scanner, syntax = self._scanner, self._layout.arguments
        if isinstance(syntax, CallObject):
            yield from self._call_object(syntax)
        else:
            self._require_callable(self._name)
            reader = yield from self._arguments(self._name)
            if self._layout.is_wrapped:
                yield from self._close_wrapper(reader)
        if (yield from scanner.peek_past_space()):
            raise Mismatch

    def _require_callable(self, name: str) -> None:
        if not self._tools.may_call(name, self._section.layout):
            raise Mismatch

    def _arguments(self, name: str) -> Parse[LiteralReader]:
        scanner, syntax = self._scanner, self._layout.arguments
        yield from scanner.space()
        reader: LiteralReader
        if isinstance(syntax, Keywords):
            reader = PythonReader(scanner, bare_quotes=syntax.bare_quotes)
            self._probation = scanner.hold(PROBATION_CHARS, call=name)  # it may be code, with expressions as arguments
        elif isinstance(syntax, BareKeys):
            reader = BareKeysReader(scanner, syntax.quote)
            scanner.start_call(name)
            self._probation = scanner.hold(PROBATION_CHARS)
        else:
            reader = LiteralReader(scanner)
            scanner.start_call(name)
        yield from reader.read()
        return reader

    # A JSON object around the arguments

    def _call_object(self, syntax: CallObject) -> Parse[None]:
        """Read ``{"name": …, "arguments": {…}}``, with the members in any order."""
        scanner = self._scanner
        name = ""
        early_arguments: str | None = None
        metadata: set[str] = set()
        yield from scanner.expect("{")
        for index in range(_MAX_CALL_MEMBERS):
            start = scanner.position
            key = (yield from scanner.expect('"$key"~:'))["key"]
            self._require_usual_order(syntax, key, index)
            is_arguments = key in syntax.argument_keys and early_arguments is None
            if key == syntax.name_key and not name:
                name = (yield from scanner.expect('"$name"'))["name"]
                self._require_callable(name)
            elif not is_arguments:
                yield from self._metadata(start)
                metadata.add(key)
            elif name and (yield from scanner.peek_past_space()) == "{":
                reader = yield from self._arguments(name)
                yield from self._close_wrapper(reader)
                return
            else:
                early_arguments = yield from whole_arguments(scanner)
            if (yield from scanner.match(",")) is None or (yield from scanner.peek_past_space()) == "}":
                break
        yield from self._call_from_members(name, early_arguments, metadata)

    def _require_usual_order(self, syntax: CallObject, key: str, index: int) -> None:
        """After prose, only the exact form tells a call from other JSON."""
        is_first = self._section.layout.after_prose and not self._section.has_call
        usual_keys = (syntax.name_key, syntax.arguments_key)
        if is_first and index < len(usual_keys) and key != usual_keys[index]:
            raise Mismatch

    def _call_from_members(self, name: str, arguments: str | None, metadata: set[str]) -> Parse[None]:
        """Start a call whose arguments could not be streamed, or that has none."""
        scanner = self._scanner
        is_closed = (yield from scanner.match("}")) is not None
        if (yield from scanner.peek_past_space()):
            raise Mismatch
        self._require_callable(name)
        if arguments is None and not (is_closed and self._may_omit_arguments(name, metadata)):
            raise Mismatch
        scanner.start_call(name)
        scanner.write(arguments or "{}")

    def _may_omit_arguments(self, name: str, metadata: set[str]) -> bool:
        section = self._section
        if section.layout.is_marked:
            return metadata.isdisjoint(self._tools.arguments_type(name).keys)
        is_certain = section.has_call or not (section.has_text or section.layout.after_prose)
        return is_certain and metadata <= {"type"}

    def _metadata(self, start: int) -> Parse[None]:
        """Read the value of the member that begins at ``start``, which must be one that says nothing to the tool."""
        scanner = self._scanner
        yield from scanner.space()
        if (yield from scanner.accept('"')):
            yield from scanner.span(run_without('"'), _MAX_WRAPPER_END_CHARS)
            yield from scanner.accept('"')
        else:
            yield from scanner.expect("$id")
        if not _METADATA.fullmatch(scanner.since(start).strip()):
            raise Mismatch

    def _close_wrapper(self, reader: LiteralReader) -> Parse[None]:
        """Read what follows the arguments in their object."""
        scanner = self._scanner
        for _ in range(_MAX_CALL_MEMBERS):
            if (yield from scanner.match(",")) is None or (yield from scanner.peek_past_space()) in ("}", ""):
                break
            start = scanner.position
            yield from scanner.expect('"$key"~:')
            yield from self._metadata(start)
        if (yield from scanner.match("}")) is None and reader.ends_with_members:
            self._lacks_brace = True  # it may have been left out anywhere between those members
            raise Mismatch

    # Failure

    def _give_up(self) -> Parse[None]:
        scanner = self._scanner
        ran_out = scanner.hit_end and self._is_cut
        has_started = self._deltas.num_calls > self._index
        if not has_started and ran_out and self._section.is_open_list:
            if self._probation is not None:
                scanner.release_all()
            return
        if not has_started:
            scanner.stop_converting(Mode.TEXT)
        elif ran_out and self._probation is not None:
            scanner.release_all()
            return
        else:
            was_converted = self._probation is not None and not scanner.is_held(self._probation)
            scanner.stop_converting(Mode.AS_WRITTEN, after_json=was_converted)
        if self._layout.is_wrapped and not self.is_text:
            yield from self._pass_on_member()
            return
        scanner.write("")
        while (yield from scanner.peek()):
            scanner.available(run_without(""))
            scanner.write("")

    def _pass_on_member(self) -> Parse[None]:
        """Pass on the rest, without the end of the object around the arguments."""
        scanner = self._scanner
        rest = ""
        while True:
            rest += scanner.take_pending()
            self._deltas.add_arguments(rest[:-_MAX_WRAPPER_END_CHARS])
            rest = rest[-_MAX_WRAPPER_END_CHARS:]
            if not (yield from scanner.peek()):
                break
            scanner.available(run_without(""))
        if self._lacks_brace or not self._is_cut:
            rest = _WRAPPER_END.sub("", rest.rstrip(), count=1)
        self._deltas.add_arguments(rest)


def whole_arguments(scanner: Scanner) -> Parse[str]:
    """Read arguments without streaming them: an object, a string that holds one, or null. Return them as an object."""
    yield from scanner.space()
    start = scanner.position
    hold = scanner.hold(MAX_TEXT_CHARS, may_stream=False)
    try:
        yield from LiteralReader(scanner).read()
    finally:
        raw = scanner.withdraw(hold) or ""
    if scanner.since(start) == "null":
        return "{}"
    with suppress(ValueError, RecursionError):
        text: str = json.loads(raw).strip() if raw.startswith('"') else raw
        if isinstance(json.loads(text.encode().decode()), dict):  # an escape may have produced a lone surrogate
            return text
    raise Mismatch
