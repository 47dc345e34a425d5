"""Tools in HTTP bodies and answers, as OpenAI has them.

A body says which tools are on offer and whether one must be called. Calls that must be are held to a grammar, schemas
of arguments included; others are read from the answer in the model's own format. Everything a stranger names is counted
and measured before it is looked at.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from paceline.router.backend import TokenReader
from paceline.router.http.fields import require_shallow, text_of
from paceline.router.limits import MOST, require_few
from paceline.runtime.strict_json import parse_json
from paceline.text.output_processor import StopMatcher
from paceline.text.tools.formats import JSON, ToolCallParser
from paceline.text.tools.grammar import MAX_CALLS, SPACING, call_grammar, call_or_text_grammar, call_or_value_grammar
from paceline.text.tools.scanner import MAX_NAME_CHARS, NAME, Delta, ParsedCall, ParsedText
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.messages import Verdict
from paceline.types.params import MAX_GRAMMAR_CHARS, Grammar, GrammarKind
from paceline.types.requests import Text, Toolbox, ToolCall, ToolCalls, ToolResult

MAX_DESCRIPTION_CHARS = 2**20  # of all tools together, schemas included
MAX_ID_CHARS = 128
_FUNCTION_FIELDS = {"name", "description", "parameters", "strict"}
_CALL_FIELDS = {"id", "type", "function", "index"}  # the last one is left over from streams

# What a body asks for -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ToolUse:
    """What a chat has to do with tools.

    Args:
        functions: on offer, as templates are shown them.
        forced: one must be called.
        parallel: several may be.
        form: how calls are written; see ``text.tools.formats.FORMATS``.
    """

    functions: tuple[Mapping[str, Any], ...] = ()
    forced: bool = False
    parallel: bool = True
    form: str = JSON

    @property
    def names(self) -> frozenset[str]:
        """Of what may be called."""
        return frozenset(each["function"]["name"] for each in self.functions)

    @property
    def most(self) -> int:
        """Calls an answer may have."""
        return MAX_CALLS if self.parallel else 1

    def settled(self, native: str, grammar: Grammar | None) -> tuple[ToolUse, Toolbox, Grammar | None]:
        """How calls are written and read, what the prompt is told, and the grammar the answer is held to.

        Args:
            native: the format of the model's family.
            grammar: that the answer is held to where it is none of calls.

        Raises:
            InvalidRequest: the schemas are too long for a grammar. Unsupported: calls can't stand beside that grammar.
        """
        listed = json.dumps(self.functions, ensure_ascii=False)
        if not self.functions:
            return replace(self, form=native), Toolbox(listed, native), grammar
        schemas = {each["function"]["name"]: each["function"]["parameters"] for each in self.functions}
        if self.forced:  # there is no other text that a grammar could be about
            return replace(self, form=JSON), Toolbox(listed, native), _lark(call_grammar(schemas, max_calls=self.most))
        if grammar is not None:
            if grammar.kind is not GrammarKind.JSON_SCHEMA:
                hint = "use a JSON schema, or tool_choice none"
                raise Unsupported("tools", got=f"tools beside a grammar of kind {grammar.kind.value}", hint=hint)
            schema = parse_json(grammar.source.encode(), "response_format")  # it may have come as text
            rules = {} if schema is True else schema
            spaced = {"x-guidance": SPACING, **rules} if isinstance(rules, dict) else rules
            value = json.dumps(spaced, ensure_ascii=False)
            source = call_or_value_grammar(schemas, value, max_calls=self.most)
            return replace(self, form=JSON), Toolbox(listed, JSON), _lark(source)
        if native == JSON:
            source = call_or_text_grammar(schemas, max_calls=self.most)
            return replace(self, form=JSON), Toolbox(listed, JSON), _lark(source)
        return replace(self, form=native), Toolbox(listed, native), None


def _lark(source: str) -> Grammar:
    if len(source) > MAX_GRAMMAR_CHARS:
        hint = "shorten descriptions, or offer fewer tools"
        expected = f"schemas of at most {MAX_GRAMMAR_CHARS} characters in all where calls are held to them"
        raise InvalidRequest("tools", expected=expected, got=f"{len(source)} characters", hint=hint)
    return Grammar(GrammarKind.LARK, source)


def tool_use(tools: object, choice: object, parallel: bool | None, *, called: bool) -> ToolUse | None:
    """The fields ``tools``, ``tool_choice`` and ``parallel_tool_calls``; None if nothing has to do with tools.

    Args:
        called: the messages have calls or results.

    Raises:
        InvalidRequest: naming the field. Unsupported: a tool of another type than functions.
    """
    functions = _functions(tools)
    names = [each["function"]["name"] for each in functions]
    wanted = _named(choice)
    if wanted is not None and wanted not in names:
        raise InvalidRequest("tool_choice", expected="the name of one of the tools", got=wanted)
    if choice == "required" and not functions:
        raise InvalidRequest("tool_choice", expected="tools beside it", got=choice)
    if choice == "none" or not functions:
        return ToolUse() if called else None
    if wanted is not None:
        return ToolUse((functions[names.index(wanted)],), forced=True, parallel=False)
    return ToolUse(functions, forced=choice == "required", parallel=parallel is not False)


def _functions(tools: object) -> tuple[Mapping[str, Any], ...]:
    if tools is None:
        return ()
    if not isinstance(tools, list):
        raise InvalidRequest("tools", expected="a list of tools", got=tools)
    require_few("tools", len(tools))
    functions = tuple(_function(tool, f"tools.{index}") for index, tool in enumerate(tools))
    names = [each["function"]["name"] for each in functions]
    twice = next((name for index, name in enumerate(names) if name in names[:index]), None)
    if twice is not None:
        raise InvalidRequest("tools", expected="each name once", got=twice)
    size = len(json.dumps(functions, ensure_ascii=False))
    if size > MAX_DESCRIPTION_CHARS:
        expected = f"at most {MAX_DESCRIPTION_CHARS} characters in all"
        raise InvalidRequest("tools", expected=expected, got=f"{size} characters")
    return functions


def _function(tool: object, path: str) -> Mapping[str, Any]:
    """A tool as transformers shows it to templates."""
    if not isinstance(tool, dict) or not isinstance(tool.get("type"), str):
        raise InvalidRequest(path, expected='{"type": "function", "function": …}', got=tool)
    if tool["type"] != "function":
        raise Unsupported(f"{path}.type", got=tool["type"], hint="the only tools are functions, which you run")
    given = tool.get("function")
    if set(tool) != {"type", "function"} or not isinstance(given, dict) or not given.keys() <= _FUNCTION_FIELDS:
        expected = f'{{"type": "function", "function": …}} with {", ".join(sorted(_FUNCTION_FIELDS))}'
        raise InvalidRequest(path, expected=expected, got=tool)
    shown: dict[str, Any] = {"name": _name(given.get("name"), f"{path}.function.name")}
    if given.get("description") is not None:
        shown["description"] = text_of(given["description"], f"{path}.function.description")
    shown["parameters"] = _parameters(given.get("parameters"), f"{path}.function.parameters")
    return {"type": "function", "function": shown}


def _name(value: object, field: str) -> str:
    if not isinstance(value, str) or not NAME.fullmatch(value):
        raise InvalidRequest(field, expected=f"1 to {MAX_NAME_CHARS} of A-Z a-z 0-9 _ - .", got=value)
    return value


def _parameters(schema: object, field: str) -> Mapping[str, Any]:
    """A schema of arguments, which are an object; none wants none."""
    if schema is None or schema == {}:
        return {"type": "object", "properties": {}}
    if not isinstance(schema, dict) or schema.get("type", "object") != "object":
        raise InvalidRequest(field, expected="a JSON schema of an object", got=schema)
    require_shallow(schema, field)
    text_of(json.dumps(schema, ensure_ascii=False), field)
    return schema


def _named(choice: object) -> str | None:
    """The function a choice names, if it names one."""
    if choice is None or choice in ("none", "auto", "required"):
        return None
    if isinstance(choice, dict) and choice.get("type") == "function" and isinstance(choice.get("function"), dict):
        return _name(choice["function"].get("name"), "tool_choice.function.name")
    if isinstance(choice, dict) and isinstance(choice.get("type"), str) and choice["type"] != "function":
        raise Unsupported("tool_choice.type", got=choice["type"], hint="name a function")
    expected = 'none, auto, required or {"type": "function", "function": {"name": …}}'
    raise InvalidRequest("tool_choice", expected=expected, got=choice)


# Messages -------------------------------------------------------------------------------------------------------------


def calls_of(text: Text, calls: object, field: str) -> ToolCalls:
    """An assistant's message with ``tool_calls``."""
    if not isinstance(calls, list):
        raise InvalidRequest(field, expected="a list of calls", got=calls)
    require_few(field, len(calls), MOST["tool_calls"])
    return ToolCalls(text, tuple(_call(call, f"{field}.{index}") for index, call in enumerate(calls)))


def result_of(text: Text, call_id: object, name: object, field: str) -> ToolResult:
    """The message of a tool. ``field`` is the message's."""
    named = "" if name is None else _name(name, f"{field}.name")
    return ToolResult(text, _id(call_id, f"{field}.tool_call_id"), named)


def _call(call: object, path: str) -> ToolCall:
    if isinstance(call, dict) and call.get("type", "function") != "function":
        raise Unsupported(f"{path}.type", got=call["type"])
    function = call.get("function") if isinstance(call, dict) else None
    if not isinstance(call, dict) or not call.keys() <= _CALL_FIELDS or not isinstance(function, dict):
        expected = '{"id": …, "type": "function", "function": {"name": …, "arguments": …}}'
        raise InvalidRequest(path, expected=expected, got=call)
    arguments = text_of(function.get("arguments", ""), f"{path}.function.arguments")
    return ToolCall(_id(call.get("id"), f"{path}.id"), _name(function.get("name"), f"{path}.function.name"), arguments)


def _id(value: object, field: str) -> str:
    if not isinstance(value, str) or not 0 < len(value) <= MAX_ID_CHARS:
        raise InvalidRequest(field, expected=f"the call's id, of 1 to {MAX_ID_CHARS} characters", got=value)
    return text_of(value, field)


# Answers --------------------------------------------------------------------------------------------------------------


class ToolAnswer:
    """An answer that may have calls, while it is written: its text and calls, and what a stream has yet to tell.

    Args:
        reader: of the answer's tokens: some models write calls with special tokens, which an answer's text leaves out.
            None reads that text.
        stops: strings that end the answer.
        new_id: makes ids of calls.
    """

    def __init__(
        self,
        use: ToolUse,
        reader: TokenReader | None = None,
        stops: Sequence[str] = (),
        new_id: Callable[[], str] = lambda: f"call_{secrets.token_hex(12)}",
    ) -> None:
        self._script = ToolCallParser(use.form, use.names)
        self._most, self._new_id = use.most, new_id
        self._text: list[str] = []
        self._begun: list[tuple[ToolCall, list[str]]] = []  # calls, and pieces of their arguments
        self._reader, self._matcher = reader, StopMatcher(stops)
        self._news: list[dict[str, Any]] = []

    def take(self, verdict: Verdict) -> None:
        """Go on with what a round committed."""
        self._add(self._script.feed(verdict.text if self._reader is None else self._spelled(verdict)))

    def finish(self) -> None:
        """The answer is whole."""
        rest = "" if self._matcher.stopped_by else self._matcher.flush()
        self._add(self._script.feed(rest) + self._script.finish())

    @property
    def calls(self) -> list[ToolCall]:
        """Calls so far."""
        return [replace(call, arguments="".join(pieces)) for call, pieces in self._begun]

    def news(self) -> list[dict[str, Any]]:
        """Deltas since the last time, as OpenAI streams them."""
        news, self._news = self._news, []
        return news

    def message(self) -> dict[str, Any]:
        """The assistant's message."""
        text, calls = "".join(self._text), [as_openai(call) for call in self.calls]
        message = {"role": "assistant", "content": text or (None if calls else ""), "refusal": None}
        return message | ({"tool_calls": calls} if calls else {})

    def _spelled(self, verdict: Verdict) -> str:
        """What a round says, special tokens included, up to a stop string."""
        assert self._reader is not None, "there is no reader"
        ends = verdict.finish is not None and verdict.finish.stop_token_id is not None
        tokens = verdict.tokens[:-1] if ends else verdict.tokens
        text = "".join([self._reader.feed(token) for token in tokens])
        return "" if self._matcher.stopped_by else self._matcher.feed(text)

    def _add(self, deltas: Sequence[Delta]) -> None:
        for delta in deltas:
            if isinstance(delta, ParsedText):
                self._text.append(delta.text)
                self._news.append({"content": delta.text})
            elif delta.index >= self._most:
                continue
            elif isinstance(delta, ParsedCall):
                call = ToolCall(self._new_id(), delta.name, "")
                self._begun.append((call, []))
                self._news.append({"tool_calls": [{"index": delta.index, **as_openai(call)}]})
            else:
                self._begun[delta.index][1].append(delta.text)
                self._news.append({"tool_calls": [{"index": delta.index, "function": {"arguments": delta.text}}]})


def as_openai(call: ToolCall) -> dict[str, Any]:
    """A call as OpenAI writes it."""
    return {"id": call.call_id, "type": "function", "function": {"name": call.name, "arguments": call.arguments}}
