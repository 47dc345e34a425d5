"""OpenAI's tool calling: parses tool definitions and tool messages, and extracts tool calls from the output.

A forced call is constrained by a grammar that includes the argument schemas. An optional call is parsed from the output
in the model's native format. Client input is checked against count and size limits before it is processed.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from paceline.router.backend import TokenReader
from paceline.router.http.validation import parse_text, require_shallow
from paceline.router.validation import MAX_ITEMS, check_count
from paceline.runtime.strict_json import parse_json
from paceline.text.output_processor import StopMatcher
from paceline.text.tools.formats import JSON, ToolCallParser
from paceline.text.tools.grammar import MAX_CALLS, SPACING, call_grammar, call_or_text_grammar, call_or_value_grammar
from paceline.text.tools.scanner import MAX_NAME_CHARS, NAME, Delta, ParsedCall, ParsedText
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.messages import Verdict
from paceline.types.params import MAX_GRAMMAR_CHARS, Grammar, GrammarKind
from paceline.types.requests import Text, Toolbox, ToolCall, ToolCalls, ToolResult

MAX_TOOLS_CHARS = 2**20  # over all tool definitions, including their schemas
MAX_CALL_ID_CHARS = 128
_FUNCTION_FIELDS = {"name", "description", "parameters", "strict"}
_CALL_FIELDS = {"id", "type", "function", "index"}  # clients that assemble a streamed call keep "index"


@dataclass(frozen=True, slots=True)
class ToolUse:
    functions: tuple[Mapping[str, Any], ...] = ()  # in the form that chat templates expect
    forced: bool = False  # the output must be a tool call
    parallel: bool = True  # the output may have several calls
    call_format: str = JSON  # a key of ``text.tools.formats.FORMATS``

    @property
    def names(self) -> frozenset[str]:
        return frozenset(tool["function"]["name"] for tool in self.functions)

    @property
    def max_calls(self) -> int:
        return MAX_CALLS if self.parallel else 1

    def resolve(self, native_format: str, grammar: Grammar | None) -> tuple[ToolUse, Toolbox, Grammar | None]:
        """Choose the call format. Return the updated options, the tools for the prompt, and the output's grammar.

        Args:
            native_format: the tool call format of the model's family.
            grammar: the request's structured output, which applies if the output is not a tool call.

        Raises:
            InvalidRequest: the schemas are too long for a grammar, or ``grammar`` is not a JSON schema.
        """
        tools_json = json.dumps(self.functions, ensure_ascii=False)
        native = replace(self, call_format=native_format)
        if not self.functions:
            return native, Toolbox(tools_json, native_format), grammar
        generic = replace(self, call_format=JSON)
        schemas = {tool["function"]["name"]: tool["function"]["parameters"] for tool in self.functions}
        if self.forced:  # the output has no other text to which ``grammar`` could apply
            return generic, Toolbox(tools_json, native_format), _lark(call_grammar(schemas, max_calls=self.max_calls))
        if grammar is not None:
            if grammar.kind is not GrammarKind.JSON_SCHEMA:
                hint = 'use a JSON schema, or set tool_choice to "none"'
                raise Unsupported("tools", got=f"tools combined with a {grammar.kind.value} grammar", hint=hint)
            schema = parse_json(grammar.source.encode(), "response_format")  # it is unchecked if it was sent as text
            schema = {} if schema is True else schema
            schema = {"x-guidance": SPACING, **schema} if isinstance(schema, dict) else schema
            source = call_or_value_grammar(schemas, json.dumps(schema, ensure_ascii=False), max_calls=self.max_calls)
            return generic, Toolbox(tools_json, JSON), _lark(source)
        if native_format == JSON:
            return generic, Toolbox(tools_json, JSON), _lark(call_or_text_grammar(schemas, max_calls=self.max_calls))
        return native, Toolbox(tools_json, native_format), None


def _lark(source: str) -> Grammar:
    if len(source) > MAX_GRAMMAR_CHARS:
        hint = "shorten the descriptions, or send fewer tools"
        expected = f"schemas that fit in a grammar of {MAX_GRAMMAR_CHARS} characters"
        raise InvalidRequest("tools", expected=expected, got=f"{len(source)} characters", hint=hint)
    return Grammar(GrammarKind.LARK, source)


def parse_tool_use(tools: object, choice: object, parallel: bool | None, *, has_history: bool) -> ToolUse | None:
    """Parse ``tools``, ``tool_choice`` and ``parallel_tool_calls``. Return None if the request involves no tools.

    Args:
        has_history: whether the messages contain tool calls or results.
    """
    functions = _parse_functions(tools)
    names = [tool["function"]["name"] for tool in functions]
    chosen_name = _parse_tool_choice(choice)
    if chosen_name is not None and chosen_name not in names:
        raise InvalidRequest("tool_choice", expected="the name of one of the tools", got=chosen_name)
    if choice == "required" and not functions:
        raise InvalidRequest("tool_choice", expected='"none" or "auto" if there are no tools', got=choice)
    if choice == "none" or not functions:
        return ToolUse() if has_history else None
    if chosen_name is not None:
        return ToolUse((functions[names.index(chosen_name)],), forced=True, parallel=False)
    return ToolUse(functions, forced=choice == "required", parallel=parallel is not False)


def _parse_functions(tools: object) -> tuple[Mapping[str, Any], ...]:
    if tools is None:
        return ()
    if not isinstance(tools, list):
        raise InvalidRequest("tools", expected="a list of tools", got=tools)
    check_count("tools", len(tools))
    functions = tuple(_parse_function(tool, f"tools.{index}") for index, tool in enumerate(tools))
    names = [tool["function"]["name"] for tool in functions]
    duplicate = next((name for index, name in enumerate(names) if name in names[:index]), None)
    if duplicate is not None:
        raise InvalidRequest("tools", expected="unique function names", got=duplicate)
    num_chars = len(json.dumps(functions, ensure_ascii=False))
    if num_chars > MAX_TOOLS_CHARS:
        expected = f"at most {MAX_TOOLS_CHARS} characters of JSON"
        raise InvalidRequest("tools", expected=expected, got=f"{num_chars} characters")
    return functions


def _parse_function(tool: object, path: str) -> Mapping[str, Any]:
    """Validate a tool definition, and normalise it to the form that transformers passes to chat templates."""
    if not isinstance(tool, dict) or not isinstance(tool.get("type"), str):
        raise InvalidRequest(path, expected='{"type": "function", "function": …}', got=tool)
    if tool["type"] != "function":
        raise Unsupported(f"{path}.type", got=tool["type"], hint="only function tools are supported")
    definition = tool.get("function")
    if (
        set(tool) != {"type", "function"}
        or not isinstance(definition, dict)
        or not definition.keys() <= _FUNCTION_FIELDS
    ):
        expected = f'{{"type": "function", "function": …}} with {", ".join(sorted(_FUNCTION_FIELDS))}'
        raise InvalidRequest(path, expected=expected, got=tool)
    function: dict[str, Any] = {"name": _parse_name(definition.get("name"), f"{path}.function.name")}
    if definition.get("description") is not None:
        function["description"] = parse_text(definition["description"], f"{path}.function.description")
    function["parameters"] = _parse_parameters(definition.get("parameters"), f"{path}.function.parameters")
    return {"type": "function", "function": function}


def _parse_name(value: object, field: str) -> str:
    if not isinstance(value, str) or not NAME.fullmatch(value):
        raise InvalidRequest(field, expected=f"1 to {MAX_NAME_CHARS} characters from A-Z a-z 0-9 _ - .", got=value)
    return value


def _parse_parameters(schema: object, field: str) -> Mapping[str, Any]:
    """Validate the schema of a function's arguments. A missing or empty schema means that there are none."""
    if schema is None or schema == {}:
        return {"type": "object", "properties": {}}
    if not isinstance(schema, dict) or schema.get("type", "object") != "object":
        raise InvalidRequest(field, expected="a JSON schema of an object", got=schema)
    require_shallow(schema, field)
    parse_text(json.dumps(schema, ensure_ascii=False), field)
    return schema


def _parse_tool_choice(choice: object) -> str | None:
    """Return the name of the function that ``tool_choice`` selects, if any."""
    if choice is None or choice in ("none", "auto", "required"):
        return None
    if isinstance(choice, dict) and choice.get("type") == "function" and isinstance(choice.get("function"), dict):
        return _parse_name(choice["function"].get("name"), "tool_choice.function.name")
    if isinstance(choice, dict) and isinstance(choice.get("type"), str) and choice["type"] != "function":
        raise Unsupported("tool_choice.type", got=choice["type"], hint="select a function")
    expected = 'none, auto, required or {"type": "function", "function": {"name": …}}'
    raise InvalidRequest("tool_choice", expected=expected, got=choice)


def parse_tool_calls(text: Text, calls: object, field: str) -> ToolCalls:
    if not isinstance(calls, list):
        raise InvalidRequest(field, expected="a list of tool calls", got=calls)
    check_count(field, len(calls), MAX_ITEMS["tool_calls"])
    return ToolCalls(text, tuple(_parse_call(call, f"{field}.{index}") for index, call in enumerate(calls)))


def parse_tool_result(text: Text, call_id: object, name: object, field: str) -> ToolResult:
    """Parse a message with the role ``tool``. ``field`` is the path of the message."""
    function_name = "" if name is None else _parse_name(name, f"{field}.name")
    return ToolResult(text, _parse_call_id(call_id, f"{field}.tool_call_id"), function_name)


def _parse_call(call: object, path: str) -> ToolCall:
    if isinstance(call, dict) and call.get("type", "function") != "function":
        raise Unsupported(f"{path}.type", got=call["type"])
    function = call.get("function") if isinstance(call, dict) else None
    if not isinstance(call, dict) or not call.keys() <= _CALL_FIELDS or not isinstance(function, dict):
        expected = '{"id": …, "type": "function", "function": {"name": …, "arguments": …}}'
        raise InvalidRequest(path, expected=expected, got=call)
    arguments = parse_text(function.get("arguments", ""), f"{path}.function.arguments")
    return ToolCall(
        _parse_call_id(call.get("id"), f"{path}.id"),
        _parse_name(function.get("name"), f"{path}.function.name"),
        arguments,
    )


def _parse_call_id(value: object, field: str) -> str:
    if not isinstance(value, str) or not 0 < len(value) <= MAX_CALL_ID_CHARS:
        raise InvalidRequest(field, expected=f"a tool call id of 1 to {MAX_CALL_ID_CHARS} characters", got=value)
    return parse_text(value, field)


class ToolOutput:
    """Incrementally splits the output of one choice into text and tool calls.

    Args:
        reader: decodes the output with its special tokens, which some models use to mark calls. If None, the verdicts'
            text is parsed, which omits special tokens.
        stop_strings: the request's stop strings, which must be applied again to the text from ``reader``.
    """

    def __init__(self, use: ToolUse, reader: TokenReader | None, stop_strings: Sequence[str]) -> None:
        self._parser = ToolCallParser(use.call_format, use.names)
        self._max_calls = use.max_calls
        self._reader = reader
        self._stop_matcher = StopMatcher(stop_strings)
        self._text: list[str] = []
        self._calls: list[tuple[ToolCall, list[str]]] = []  # each call with the fragments of its arguments
        self._deltas: list[dict[str, Any]] = []

    def add_verdict(self, verdict: Verdict) -> None:
        text = verdict.text
        if self._reader is not None:
            has_stop_token = verdict.finish is not None and verdict.finish.stop_token_id is not None
            text = "".join(map(self._reader.feed, verdict.tokens[:-1] if has_stop_token else verdict.tokens))
            text = "" if self._stop_matcher.stopped_by else self._stop_matcher.feed(text)
        self._apply(self._parser.feed(text))

    def finish(self) -> None:
        """Flush the text that was held back."""
        text = "" if self._stop_matcher.stopped_by else self._stop_matcher.flush()
        self._apply(self._parser.feed(text) + self._parser.finish())

    @property
    def calls(self) -> list[ToolCall]:
        return [replace(call, arguments="".join(fragments)) for call, fragments in self._calls]

    def pop_deltas(self) -> list[dict[str, Any]]:
        """Return the stream deltas since the previous call."""
        deltas = self._deltas
        self._deltas = []
        return deltas

    def message(self) -> dict[str, Any]:
        """Return the assistant message of a non-streaming response."""
        calls = [_call_json(call) for call in self.calls]
        message = {"role": "assistant", "content": "".join(self._text) or (None if calls else ""), "refusal": None}
        return message | ({"tool_calls": calls} if calls else {})

    def _apply(self, deltas: Sequence[Delta]) -> None:
        for delta in deltas:
            if isinstance(delta, ParsedText):
                self._text.append(delta.text)
                self._deltas.append({"content": delta.text})
            elif delta.index >= self._max_calls:
                continue
            elif isinstance(delta, ParsedCall):
                call = ToolCall(f"call_{secrets.token_hex(12)}", delta.name, "")
                self._calls.append((call, []))
                self._deltas.append({"tool_calls": [{"index": delta.index, **_call_json(call)}]})
            else:
                self._calls[delta.index][1].append(delta.text)
                self._deltas.append({"tool_calls": [{"index": delta.index, "function": {"arguments": delta.text}}]})


def _call_json(call: ToolCall) -> dict[str, Any]:
    return {"id": call.call_id, "type": "function", "function": {"name": call.name, "arguments": call.arguments}}
