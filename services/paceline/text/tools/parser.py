"""The streaming parser of tool calls, for every format in the table.

Text passes through until something looks like a call. A call starts once it has a name that may be called and its
arguments begin; if that fails, the input is text after all. Either way, parsing continues at the next call.

The arguments of a complete call are the JSON object that the model meant. If they cannot be read without guessing, they
are passed on as written, which is not valid JSON, so that the client can report the error to the model.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from paceline.common.types.chat import ParsedText, ToolDelta
from paceline.text.tools.boundaries import Boundaries
from paceline.text.tools.brackets import BracketReader, skip_surplus_brackets
from paceline.text.tools.conversion import Conversion, Section, whole_arguments
from paceline.text.tools.deltas import Deltas
from paceline.text.tools.formats import FORMATS
from paceline.text.tools.scanner import SPACE, Mismatch, Mode, Parse, Scanner, run_without
from paceline.text.tools.syntax import CallObject, Keywords, Layout, Tags
from paceline.text.tools.tag_boundaries import TagBoundaries
from paceline.text.tools.tags import TagReader
from paceline.text.tools.toolset import Toolset


class ToolCallParser:
    """A streaming tool-call parser for one output.

    Args:
        format_name: A key of ``FORMATS``.
        tools: The schema of each available tool's arguments, by its name.
        undeclared_calls: A call between markers may name a tool that is not in ``tools``. Otherwise it is text.
        enforced: The tools whose calls a grammar constrains, so that no tag can be missing from them.
    """

    def __init__(
        self,
        format_name: str,
        tools: Mapping[str, Any],
        *,
        undeclared_calls: bool = False,
        enforced: Collection[str] = (),
    ) -> None:
        self._format = FORMATS[format_name]
        self._tools = Toolset(tools, undeclared_calls=undeclared_calls, enforced=enforced)
        self._deltas = Deltas()
        self._scanner = Scanner(self._deltas)
        self._bracketed: tuple[BracketReader, Conversion] | None = None  # the readers of the current call
        self._prose: re.Pattern[str] | None = None  # set while the parser waits after text, with nothing held back
        self._parser = self._output()

    @property
    def in_arguments(self) -> bool:
        """Whether the output so far ends within the arguments of a call."""
        return self._deltas.in_arguments

    @property
    def may_be_in_arguments(self) -> bool:
        """Whether the next text may become part of a call's arguments, even of one that has not been reported."""
        if self._bracketed is None:
            return self._deltas.in_arguments
        brackets, conversion = self._bracketed
        return brackets.is_open and not conversion.is_text

    @property
    def text_end(self) -> int:
        """The number of characters of the output up to the end of the latest text between calls."""
        return self._scanner.text_end

    def feed(self, text: str) -> list[ToolDelta]:
        """Parse more output text and return the deltas that are now certain."""
        if text and self._prose is not None and self._prose.fullmatch(text):
            self._scanner.pass_text(len(text))
            return [ParsedText(text)]
        self._scanner.append(text)
        next(self._parser, None)
        return self._deltas.drain()

    def finish(self, *, ended_turn: bool = True) -> list[ToolDelta]:
        """Signal the end of the output and return the remaining deltas.

        Args:
            ended_turn: The model ended the output itself. Otherwise a missing tag or quote may have been yet to come.
        """
        self._scanner.ended = True
        self._scanner.ended_turn = ended_turn
        return self.feed("")

    def _output(self) -> Parse[None]:
        scanner = self._scanner
        yield from scanner.space()
        is_json = (yield from scanner.peek()) in ("{", "[")  # a structured answer may describe calls
        yield from self._try([layout for layout in self._format.layouts if layout.leading])
        is_prose = self._deltas.num_calls or not is_json
        layouts = [layout for layout in self._format.layouts if layout.trigger and (is_prose or not layout.after_prose)]
        initials = "".join(sorted({layout.trigger[0] for layout in layouts}))
        plain = re.compile(f"(?:[{SPACE}]*+[^{re.escape(initials)}{SPACE}]++)*+")  # words, without trailing space
        while (yield from scanner.peek()):
            self._prose = None
            if not scanner.available(plain):
                yield from scanner.space()  # it is dropped if a call follows
                char = yield from scanner.peek()
                if char in initials and (yield from self._try(layouts)):
                    continue
                scanner.position += len(char)
            scanner.emit_pending()
            self._prose = plain
        scanner.emit_pending()

    def _try(self, layouts: Sequence[Layout]) -> Parse[bool]:
        """Read calls in the first layout that fits. If none does, consume nothing."""
        scanner = self._scanner
        start = scanner.position
        begun = []
        for layout in layouts:
            triggered = yield from scanner.accept(layout.trigger)
            scanner.position = start
            if triggered and (yield from scanner.match(layout.begin)) is not None:
                if (yield from self._at_call(layout)):
                    yield from self._section(layout)
                    return True
                begun.append((layout, scanner.position))
            scanner.position = start
        for layout, end in begun:  # the first call is malformed, but others may follow it
            if layout.is_marked and layout.begin and (layout.end or layout.marks_each_call):
                scanner.position = end - 1
                if not (yield from self._boundaries(layout).at_opener()):  # a list's bracket may be a marker's
                    scanner.position = end
                    scanner.emit_pending()
                    yield from self._section(layout)
                    return True
        scanner.position = start
        return False

    def _boundaries(self, layout: Layout) -> Boundaries:
        return Boundaries(self._scanner, self._format, layout, self._tools)

    # Sections

    def _section(self, first: Layout) -> Parse[None]:
        """Read from after a layout's ``begin`` to its ``end``. What is not a call in between is text."""
        scanner = self._scanner
        section = Section(first)
        is_separated = True
        follows_call = False
        while (yield from self._element(section, is_separated=is_separated, follows_call=follows_call)):
            follows_call = scanner.mode is not Mode.TEXT
            section.has_call |= follows_call
            section.has_text |= not follows_call
            is_separated = (yield from scanner.match(first.separator)) is not None
        if not section.has_call:
            scanner.position = scanner.pending_from
            return
        if not first.end or (yield from scanner.match(first.end)) is None:
            scanner.position = scanner.pending_from
            yield from self._close(first.end)
        for stop in self._format.stops:
            yield from scanner.match(stop)
        if follows_call:
            yield from scanner.space()
        scanner.drop_pending()

    def _element(self, section: Section, *, is_separated: bool, follows_call: bool) -> Parse[bool]:
        """Read a call, or text in its place; the scanner's mode then says which. Return False if neither is next."""
        scanner, first = self._scanner, section.layout
        scanner.hit_end = False
        for layout in self._format.alternatives(first):
            if (yield from self._at_call(layout, is_first=False)):
                yield from self._drop_separator(follows_call=follows_call)
                yield from self._call(section, layout)
                return True
        if scanner.hit_end and section.is_open_list and (is_separated or first.marks_each_call):
            yield from self._drop_rest()
            return False
        if not (yield from self._at_stray_text(first, is_separated=is_separated)):
            return False
        yield from self._drop_separator(follows_call=follows_call)
        scanner.mode = Mode.TEXT
        return (yield from self._stray_text(first))

    def _drop_separator(self, *, follows_call: bool) -> Parse[None]:
        if follows_call and self._scanner.since(self._scanner.pending_from).strip():
            yield from self._scanner.space()
            self._scanner.drop_pending()

    def _at_stray_text(self, layout: Layout, *, is_separated: bool) -> Parse[bool]:
        """Return whether the section goes on, although no call is next."""
        scanner = self._scanner
        if not layout.begin or (layout.end and (yield from scanner.sees(layout.end)) is not None):
            return False
        start = scanner.position
        yield from scanner.space()
        ends = self._boundaries(layout)
        if not (yield from scanner.peek()):
            goes_on = False
        elif layout.marks_each_call:
            goes_on = not (yield from ends.at_opener())
        else:
            goes_on = is_separated and bool(layout.end) and not (yield from ends.at_delimiter())
        scanner.position = start
        return goes_on

    def _stray_text(self, layout: Layout) -> Parse[bool]:
        """Emit text up to where a call may begin. Return whether there was any."""
        scanner, ends = self._scanner, self._boundaries(layout)
        start = scanner.position
        if not layout.marks_each_call:
            yield from BracketReader(scanner, layout, ends, self._add_text).read()
            yield from skip_surplus_brackets(scanner, layout)
            scanner.emit_pending()
            return scanner.position > start
        yield from scanner.space()
        plain = run_without(ends.initials + SPACE)
        while (yield from scanner.take()):
            scanner.available(plain)
            scanner.emit_pending()
            end = scanner.position
            yield from scanner.space()
            if (yield from ends.at_delimiter()):
                scanner.position = end
                break
        return True

    def _add_text(self, text: str) -> None:
        if text:
            self._deltas.add_text(text)

    def _close(self, pattern: str) -> Parse[None]:
        """Drop a closing pattern, which may be missing or cut off."""
        scanner = self._scanner
        scanner.hit_end = False
        if (yield from scanner.match(pattern)) is None and scanner.hit_end:
            yield from self._drop_rest()
        scanner.drop_pending()

    def _drop_rest(self) -> Parse[None]:
        while (yield from self._scanner.peek()):
            self._scanner.available(run_without(""))
        self._scanner.drop_pending()

    # Calls

    def _at_call(self, layout: Layout, *, is_first: bool = True) -> Parse[bool]:
        """Return whether a call's head is next, followed by the start of its arguments."""
        scanner, syntax = self._scanner, layout.arguments
        start = scanner.position
        if (yield from scanner.match(layout.call)) is None:
            found = False
        elif isinstance(syntax, Tags):
            found = yield from TagBoundaries(scanner, self._format, layout, syntax).at_arguments()
        elif isinstance(syntax, Keywords):
            found = (yield from scanner.peek()) == "("
        elif isinstance(syntax, CallObject):
            pattern = f'{{~"{syntax.name_key}"' if layout.after_prose and is_first else "{"
            found = (yield from scanner.match(pattern)) is not None
        else:
            found = (yield from scanner.peek_past_space()) == "{" or (yield from self._quoted_arguments()) is not None
        scanner.position = start
        return found

    def _quoted_arguments(self) -> Parse[str | None]:
        """Read arguments that are a string which holds an object, or null."""
        scanner = self._scanner
        if (yield from scanner.peek_past_space()) not in ('"', "'", "n"):
            return None
        try:
            return (yield from whole_arguments(scanner))
        except Mismatch:
            return None

    def _call(self, section: Section, layout: Layout) -> Parse[None]:
        scanner, syntax = self._scanner, layout.arguments
        head = yield from scanner.expect(layout.call)
        name = self._tools.name_of(head.get("name", ""), layout)
        if not isinstance(syntax, Tags) and (yield from scanner.peek_past_space()) in ("{", "("):
            yield from self._bracketed_call(section, layout, name)
        else:
            if self._tools.may_call(name, section.layout):
                scanner.start_call(name)
            else:
                scanner.mode = Mode.TEXT
            if isinstance(syntax, Tags):
                ends = TagBoundaries(scanner, self._format, layout, syntax)
                reader = TagReader(scanner, ends, is_enforced=name in self._tools.enforced)
                self._deltas.in_arguments &= not (yield from reader.read(self._tools.arguments_type(name)))
            else:
                scanner.write((yield from self._quoted_arguments()) or "")
                self._deltas.in_arguments = False
        if scanner.mode is Mode.TEXT:
            yield from scanner.match(layout.call_end)
            scanner.emit_pending()
        else:
            yield from self._close(layout.call_end)

    def _bracketed_call(self, section: Section, layout: Layout, name: str) -> Parse[None]:
        scanner = self._scanner
        conversion = Conversion(self._deltas, self._tools, section, layout, lead=scanner.take_pending(), name=name)
        brackets = BracketReader(scanner, layout, self._boundaries(layout), conversion.feed)
        self._bracketed = brackets, conversion
        is_complete = yield from brackets.read(is_inside=layout.is_wrapped and bool(name))
        conversion.finish(is_cut=not is_complete)
        self._bracketed = None
        scanner.mode = Mode.TEXT if conversion.is_text else Mode.CONVERTED
        yield from skip_surplus_brackets(scanner, layout)
