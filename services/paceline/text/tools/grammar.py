"""Grammars that constrain tool calls to the tools' JSON schemas, in llguidance's Lark dialect.

Where text is allowed, it excludes whatever the format's parser would take for a call, so that no call escapes its
schema.
"""

from collections.abc import Iterator, Mapping

from paceline.common.types.params import Grammar
from paceline.text.lark import ANYTHING, FIXED_SPACING, embed, escape, literal
from paceline.text.tools.argument_grammar import ArgumentGrammar
from paceline.text.tools.formats import FORMATS
from paceline.text.tools.rules import GAP, Rules, not_starting_with, repeated, through
from paceline.text.tools.scanner import NAME
from paceline.text.tools.schemas import UNCONSTRAINED, ToolSchema
from paceline.text.tools.syntax import CallObject, Framing, Json, Layout, Tags

MAX_CALLS = 16  # per constrained output; a small model might otherwise never stop
# Beyond this size of the list of unconstrained tools, any name is allowed. A grammar with text repeats the list.
_MAX_LIST_CHARS = 24_576
_MAX_LIST_CHARS_WITH_TEXT = 10_240
_MAX_LISTED_TOOLS = 256  # the compiler limits the number of alternatives at one position
_CHARS_PER_ENTRY = 16  # besides the name
_NOTHING = r"[^\s\S]"
_TYPE_MEMBER = '("type": "function", )?'
_OTHER_PYTHON_CALL = rf"[A-Za-z0-9_.-]+\({ANYTHING}"  # the parser continues after an element that is not a call
_PROSE = rf"\s*[^\s\[{{]{ANYTHING}"
_BEFORE_NAME, _AFTER_NAME = r'\[\s*\{\s*"name"\s*:\s*"', r'"\s*,\s*"arguments"\s*:'  # in a generic call


class CallGrammar:
    """Builds one grammar for a request. The public methods raise ``argument_grammar.Inexpressible``.

    Args:
        schemas: By tool name.
        token_ids: The id of each marker that is a single token.
    """

    def __init__(
        self, tool_format: str, schemas: Mapping[str, ToolSchema], max_calls: int, token_ids: Mapping[str, int]
    ) -> None:
        self._format = FORMATS[tool_format]
        self._layouts = [layout for layout in self._format.layouts if not layout.parse_only]
        self._schemas = schemas
        self._allows_any_name = False
        self._max_calls = max_calls
        self._rules = Rules(self._format.markers, token_ids)

    def calls(self) -> str:
        """Return a grammar for one or more calls."""
        self._limit_list(_MAX_LIST_CHARS)
        if self._format.framing:
            return self._rules.source(self._framed(self._format.framing, with_text=False))
        gap = "" if self._layouts[0].leading else GAP
        return self._rules.source(f"{gap} {self._any_calls()} {gap}")

    def calls_or_value(self, value: Grammar) -> str:
        self._limit_list(_MAX_LIST_CHARS)
        return self._rules.source(f"{self._rules.rule(embed(value, FIXED_SPACING))} | {self._any_calls()}")

    def calls_or_text(self) -> str:
        """Return a grammar for text, calls, or text and then calls."""
        self._limit_list(_MAX_LIST_CHARS_WITH_TEXT)
        if self._format.framing:
            return self._rules.source(self._framed(self._format.framing, with_text=True))
        text = self._text()
        alternatives = [f"{text}?", *(self._text_and_calls(text, layout) for layout in self._layouts)]
        return self._rules.source(self._rules.either(alternatives))

    def _limit_list(self, max_chars: int) -> None:
        """Stop listing the tools that need no constraint, if they would not fit in a grammar."""
        unconstrained = {name for name, tool in self._schemas.items() if tool == UNCONSTRAINED}
        if len(self._schemas) > _MAX_LISTED_TOOLS:
            unconstrained = {name for name, tool in self._schemas.items() if not tool.strict}
            max_chars = 0
        if sum(len(name) + _CHARS_PER_ENTRY for name in unconstrained) > max_chars:
            self._schemas = {name: tool for name, tool in self._schemas.items() if name not in unconstrained}
            self._allows_any_name = True

    @property
    def _names(self) -> str:
        """A regex for the names of the listed tools."""
        return f"({'|'.join(map(escape, self._schemas)) or _NOTHING})"

    def _tools(self) -> Iterator[tuple[str, ToolSchema]]:
        """Yield an expression for each name, and its schema."""
        for name, tool in self._schemas.items():
            yield literal(name), tool
        if self._allows_any_name:
            yield self._rules.terminal(f"/{NAME.pattern}/ & ~/{self._names}/"), UNCONSTRAINED

    def _framed(self, framing: Framing, *, with_text: bool) -> str:
        rules = self._rules

        def message(header: str, end: str) -> str:
            start = rules.pattern(header) + ("?" if framing.prompt_may_open else "")
            if not with_text:
                return f"{start} {rules.pattern(end)}"
            return f"{start} {rules.ending_with(f'{self._text(framing.preamble[1])}?', end)}"

        calls = self._any_calls()
        if with_text or framing.prompt_may_open:
            calls = f"({message(*framing.preamble)})? {calls}"
        body = rules.either([calls, message(*framing.answer)]) if with_text else calls
        return f"{body} {rules.pattern(framing.end)}?" if framing.end else body

    # Text

    def _text(self, *excluded: str) -> str:
        return self._text_except(*map(through, excluded), *self._call_starts())

    def _text_except(self, *starts: str) -> str:
        return self._rules.terminal(f"/(?s:.+)/ & {not_starting_with(*starts)}")

    def _call_starts(self) -> Iterator[str]:
        """Yield regexes for the beginnings of outputs in which the parser might find a call."""
        for layout in self._format.layouts:
            begin = rf"\s*{escape(layout.begin)}\s*"
            if layout.after_prose:
                yield _PROSE + _BEFORE_NAME
            elif not layout.leading:
                yield through(layout.trigger)
            elif isinstance(layout.arguments, CallObject):
                yield rf'{begin}\{{(\s*{_TYPE_MEMBER}"name"|{ANYTHING}"name"\s*:\s*"{self._names}")'
            else:
                yield rf"{begin}({_OTHER_PYTHON_CALL})?{self._names}(\.call)?\("

    def _text_and_calls(self, text: str, layout: Layout) -> str:
        rules = self._rules
        if layout.after_prose:
            return self._prose_and_calls(text, layout)
        if layout.leading:  # the start of a call is a single lexeme, so that it wins the longest match against text
            begin = rf"{escape(layout.begin)}\s{{0,8}}" if layout.begin else ""
            start = rf'/\s{{0,8}}{begin}\{{\s{{0,8}}{_TYPE_MEMBER}"name": "/'
            return f"{start} {self._from_name(layout)} {self._further_calls(layout)}"
        rest = rules.pattern((layout.begin + _before_name(layout)).removeprefix(layout.trigger))
        first = f"{rules.ending_with(f'{text}?', layout.trigger)} {rest} {self._from_name(layout)}"
        if isinstance(layout.arguments, Tags) or (layout.begin and not layout.end):
            return f"{first} {self._further_calls(layout)} {GAP}"  # further text could be read as part of the calls
        if layout.begin:
            return f"{first} {self._further_calls(layout)} {text}?"
        return f"{repeated(first, 1, self._max_calls)} {text}?"

    def _prose_and_calls(self, text: str, layout: Layout) -> str:
        """Only a tool's name tells a generic call from other JSON, so a lexeme ends wherever a name may follow."""
        rules = self._rules
        prose = rules.terminal(f"({text} & /{_PROSE}/) /{_BEFORE_NAME}/")
        later_element = rf'{ANYTHING}\{{\s*"name"\s*:\s*"'
        other = self._text_except(f"({later_element})?{self._names}{_AFTER_NAME}", ANYTHING + _BEFORE_NAME)
        more = rules.terminal(f"{other}? /{_BEFORE_NAME}/")
        if not self._schemas:
            return f"{prose} {more}* {other}?"
        after = rules.terminal(f"/{_AFTER_NAME}/")
        call = rules.either(
            f'{rules.terminal(f"{literal(name)} {after}")} " " {self._arguments(layout, tool)}'
            for name, tool in self._schemas.items()
        )
        return f'{prose} {more}* ({other} | {call} "}}" {self._further_calls(layout)})?'

    # Calls

    def _any_calls(self) -> str:
        return self._rules.either(
            f"{self._rules.pattern(layout.begin)} {self._call(layout)} {self._further_calls(layout)}"
            for layout in self._layouts
        )

    def _further_calls(self, first: Layout) -> str:
        rules = self._rules
        call = rules.either(self._call(layout) for layout in self._layouts if layout.begin == first.begin)
        more = repeated(f"{rules.pattern(first.separator)} {call}", 0, self._max_calls - 1)
        return rules.rule(f"{more} {rules.pattern(first.end)}".strip())

    def _call(self, layout: Layout) -> str:
        return f"{self._rules.pattern(_before_name(layout))} {self._from_name(layout)}"

    def _from_name(self, layout: Layout) -> str:
        """Return a rule for a call from its name on. Layouts that differ only just after the name share it."""
        rules = self._rules
        middle = rules.either(
            rules.pattern(other.around_arguments[0].partition("$name")[2])
            for other in self._layouts
            if _before_name(other) == _before_name(layout)
        )
        calls = (f"{name} {middle} {self._arguments(layout, tool)}" for name, tool in self._tools())
        named = rules.recursive(f"{middle} {layout.arguments}", lambda: " | ".join(calls))
        return f"{named} {rules.pattern(layout.around_arguments[1])}"

    def _arguments(self, layout: Layout, tool: ToolSchema) -> str:
        if not isinstance(layout.arguments, Json | CallObject):
            return ArgumentGrammar(self._rules, tool, layout.arguments).build()
        if tool.input_grammar is None:
            return self._rules.rule(tool.rule())
        (key,) = tool.schema["properties"]
        opening = literal(f"{{{literal(key)}:")
        return self._rules.rule(f'{opening} " "? {tool.input_grammar.json_string(self._rules)} "}}"')


def _before_name(layout: Layout) -> str:
    return layout.around_arguments[0].partition("$name")[0]
