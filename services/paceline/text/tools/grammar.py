"""Grammars that constrain tool calls to the tools' JSON schemas, in llguidance's Lark dialect.

Each schema is embedded whole, so its internal references resolve. Where text is allowed, it excludes whatever the
format's parser would take for a call, so that no call escapes its schema.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from paceline.text.lark import ANYTHING, FIXED_SPACING, embed, escape, literal
from paceline.text.tools.formats import FORMATS, JSON
from paceline.text.tools.schemas import ToolSchema
from paceline.types.params import Grammar

MAX_CALLS = 16  # per constrained output; a small model might otherwise never stop
_SPACE = r"/[ \n]{1,2}/?"
_ARRAY_START = literal('[{"name": ')
_OBJECT_START = literal('{"name": ')


@dataclass(frozen=True, slots=True)
class CallGrammars:
    """Builds the grammars of one request.

    Args:
        schemas: By tool name.
        token_ids: The id of each marker that is a single token, which a string literal would not match.
    """

    schemas: Mapping[str, ToolSchema]
    max_calls: int
    token_ids: Mapping[str, int]

    def with_schemas(self, change: Callable[[ToolSchema], ToolSchema]) -> CallGrammars:
        return replace(self, schemas={name: change(schema) for name, schema in self.schemas.items()})

    def calls(self) -> str:
        """Return a grammar for one or more calls in the generic format."""
        return self._grammar("calls", *self._generic_rules(_ARRAY_START))

    def calls_or_value(self, value: Grammar) -> str:
        value_rule = f"value: {embed(value, FIXED_SPACING)}"
        return self._grammar("value | calls", value_rule, *self._generic_rules(_ARRAY_START))

    def calls_or_text(self, tool_format: str) -> str:
        """Return a grammar for text or calls in a format of ``formats.FORMATS``."""
        builders: dict[str, Callable[..., str]] = {
            "deepseek": self._deepseek,
            "hermes": self._hermes,
            "llama": self._llama,
            "mistral": self._mistral,
            JSON: self._generic,
        }
        return builders[tool_format](*FORMATS[tool_format].markers)

    def _generic(self) -> str:
        # The start of a call is a single lexeme, so that it wins the longest match against text.
        start = r'/\s{0,8}\[\s{0,8}\{\s{0,8}"name": /'
        text = _text_except(rf'\s*\[\s*\{{(\s*"name"|{self._naming_a_tool}){ANYTHING}')
        return self._grammar("TEXT? | calls", text, *self._generic_rules(start))

    def _hermes(self, opening: str, closing: str) -> str:
        call = f"{_SPACE} {_OBJECT_START} call {_SPACE} {self._marker(closing)}"
        return self._text_and_calls(opening, call, self.max_calls, self._object_rule("arguments"))

    def _mistral(self, opening: str, call_id: str, arguments: str) -> str:
        array_rules = self._generic_rules(_ARRAY_START)
        separator = f"({self._marker(call_id)} /[A-Za-z0-9]{{1,64}}/)? {self._marker(arguments)}"
        named = self._any_call(lambda name, body: f"{literal(name)} {separator} {body}")
        return self._text_and_calls(opening, f"{_SPACE} (calls | {named})", self.max_calls, *array_rules)

    def _deepseek(self, opening: str, *others: str) -> str:
        closing, call_start, separator, call_end = map(self._marker, others)
        fence, fence_end = literal("\n```json\n"), literal("\n```")
        call = self._any_call(
            lambda name, body: (
                f"{literal(name)} {separator} {body} | "
                f'"function" {separator} {literal(name)} {fence} {body} {fence_end}'
            )
        )
        calls = f"({call_start} call {call_end} {_SPACE}){{1,{self.max_calls}}} {closing}"
        return self._text_and_calls(opening, calls, 1, f"call: {call}")

    def _llama(self, tag: str) -> str:
        start = r'/\s{0,8}\{("type": "function", )?"name": /'
        calls = f'{start} call ("; " {_OBJECT_START} call){{0,{self.max_calls - 1}}}'
        calls = calls if self.max_calls > 1 else f"{start} call"
        leading_call = rf'\s*(\{{(("type": "function", )?"name"|{self._naming_a_tool})|\[\s*{self._names}(\.call)?\()'
        text = _text_except(f"({leading_call}|{ANYTHING}{escape(tag)}){ANYTHING}")
        # The lexer never backtracks, so text before the tag must not begin like a call either.
        head = self._head_rule(tag) + ("" if tag in self.token_ids else f" & ~/{leading_call}{ANYTHING}/")
        rules = text, head, f"calls: {calls}", self._object_rule("parameters")
        return self._grammar("TEXT? | head? calls", *rules)

    def _text_and_calls(self, opening: str, body: str, max_repeats: int, *rules: str) -> str:
        """Return a grammar for text in which each ``opening`` marker is followed by ``body``."""
        text = _text_except(f"{ANYTHING}{escape(opening)}{ANYTHING}")
        return self._grammar(f"(head {body}){{0,{max_repeats}}} TEXT?", text, self._head_rule(opening), *rules)

    def _head_rule(self, marker: str) -> str:
        """Return a rule for any text up to and including a marker."""
        if marker in self.token_ids:
            return f"head: TEXT? {self._marker(marker)}"
        return f"head[lazy]: /{ANYTHING}{escape(marker)}/"

    def _marker(self, marker: str) -> str:
        return f"<[{self.token_ids[marker]}]>" if marker in self.token_ids else literal(marker)

    def _generic_rules(self, start: str) -> tuple[str, str]:
        more = f""" ({literal(', {"name": ')} call){{0,{self.max_calls - 1}}}""" if self.max_calls > 1 else ""
        return f'calls: {start} call{more} "]"', self._object_rule("arguments")

    def _object_rule(self, key: str) -> str:
        """Return a rule for the rest of a call's JSON object, from the value of its name."""
        return "call: " + self._any_call(lambda name, body: literal(f'"{name}", "{key}": ') + f' {body} "}}"')

    def _any_call(self, call: Callable[[str, str], str]) -> str:
        """Return the alternatives that ``call`` builds from each tool's name and the rule of its arguments."""
        return " | ".join(call(name, f"arguments{index}") for index, name in enumerate(self.schemas))

    @property
    def _names(self) -> str:
        return f"({'|'.join(map(escape, self.schemas))})"

    @property
    def _naming_a_tool(self) -> str:
        """A regex for the inside of a JSON object, up to a ``name`` that is a tool's."""
        return rf'{ANYTHING}"name"\s*:\s*"{self._names}"'

    def _grammar(self, start: str, *rules: str) -> str:
        arguments = (f"arguments{index}: {tool.rule()}" for index, tool in enumerate(self.schemas.values()))
        return "\n".join([f"start: {start}", *rules, *arguments])


def _text_except(regex: str) -> str:
    return f"TEXT: /(?s:.+)/ & ~/{regex}/"
