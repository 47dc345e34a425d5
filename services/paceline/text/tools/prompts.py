"""Renders tools, tool calls and tool results through a model's chat template.

Templates differ in whether they render tool definitions and calls, and in whether they expect arguments as an object or
a string. Each template is probed once with a small conversation. Unsupported features fall back to plain text: a
section describing the tools, calls in the model's format, and results as user messages.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from itertools import product
from typing import Any

from paceline.text.tools.formats import FORMATS, JSON, RawCall
from paceline.types.requests import Toolbox

Message = Mapping[str, Any]  # in transformers' format
Render = Callable[[Sequence[Message], Sequence[Any] | None], str]
"""Renders messages and tools to text. Template exceptions propagate."""

_PROBE = {
    "type": "function",
    "function": {
        "name": "probe_tool",
        "description": "x",
        "parameters": {
            "type": "object",
            "properties": {"probed": {"type": "string", "description": "x"}},
            "required": ["probed"],
        },
    },
}
_PROBE_MESSAGE = {"role": "user", "content": "probe"}
_PROBE_CALL = {
    "id": "probe0123",
    "type": "function",
    "function": {"name": "probe_tool", "arguments": '{"probed": "worth"}'},
}
_PROBE_RESULT = {"role": "tool", "tool_call_id": "probe0123", "name": "probe_tool", "content": "outcome"}
_PROBE_ARGUMENTS = re.compile(r"(?<![\\].)(?<!')worth")  # in any syntax, but neither encoded twice nor a Python repr
_SHORT_ID = re.compile("[A-Za-z0-9]{9}")  # Mistral's templates reject other ids

_SECTION = """\
You can call functions. These are on offer, each with a JSON schema of its arguments:
{functions}
To call functions, answer with nothing but the calls, written like this:
{example}
Their results follow in the next message. Where no function helps, answer in plain words."""


class ToolPrompt:
    """Adapts conversations with tools to the capabilities of one chat template."""

    def __init__(self, render: Render) -> None:
        self._render = render

    def prepare(self, messages: Sequence[Message], tools: Toolbox) -> tuple[Sequence[Message], Sequence[Any] | None]:
        """Return the messages to render, and the tool definitions if the template should render them itself."""
        functions = json.loads(tools.functions)
        generic_format = tools.form == JSON
        names = {call["id"]: call["function"]["name"] for item in messages for call in item.get("tool_calls", ())}
        messages = [_with_tool_name(message, names) for message in messages]
        if generic_format or self._style is None:
            messages = _as_plain_text(messages, tools.form)
        else:
            short_ids = tools.form == "mistral"
            messages = [
                _call_as_plain_text(message, tools.form)
                if len(message.get("tool_calls", ())) > 1 and not self._renders_parallel_calls
                else _styled(message, *self._style, short_ids=short_ids)
                for message in messages
            ]
        if functions and (generic_format or not self._renders_tools):
            example = FORMATS[tools.form].write([("function_name", '{"argument": "value"}')])
            listed = "\n".join(json.dumps(item["function"], ensure_ascii=False) for item in functions)
            messages = self._with_section(messages, _SECTION.format(functions=listed, example=example))
            functions = []
        return messages, functions or None

    @cached_property
    def _renders_tools(self) -> bool:
        return "probe_tool" in self._try_render([_PROBE_MESSAGE], [_PROBE])

    @cached_property
    def _style(self) -> tuple[bool, bool] | None:
        """The (arguments as a string, content required) pair the template accepts, or None if it renders no calls."""
        return next(
            (style for style in product((False, True), (False, True)) if self._renders_calls(style, [_PROBE_CALL])),
            None,
        )

    @cached_property
    def _renders_parallel_calls(self) -> bool:
        return self._style is not None and self._renders_calls(
            self._style, [{**_PROBE_CALL, "id": "probe4567"}, _PROBE_CALL]
        )

    def _renders_calls(self, style: tuple[bool, bool], calls: Sequence[Mapping[str, Any]]) -> bool:
        calling = _styled({"role": "assistant", "content": None, "tool_calls": calls}, *style, short_ids=False)
        text = self._try_render([_PROBE_MESSAGE, calling, _PROBE_RESULT], [_PROBE])
        return "outcome" in text and len(_PROBE_ARGUMENTS.findall(text)) == len(calls)

    @cached_property
    def _renders_system(self) -> bool:
        return "outcome" in self._try_render([{"role": "system", "content": "outcome"}, _PROBE_MESSAGE], None)

    def _try_render(self, messages: Sequence[Message], tools: Sequence[Any] | None) -> str:
        try:
            return self._render(messages, tools)
        except Exception:  # noqa: BLE001 - a probe can make an untrusted template raise anything
            return ""

    def _with_section(self, messages: Sequence[Message], section: str) -> Sequence[Message]:
        first, *rest = messages
        if first["role"] != "system" and self._renders_system:
            return [{"role": "system", "content": section}, *messages]
        order = (message_text(first), section) if first["role"] == "system" else (section, message_text(first))
        return [{**first, "content": "\n\n".join(filter(None, order))}, *rest]


def _with_tool_name(message: Message, names: Mapping[str, str]) -> Message:
    """Add the tool's name to a result message, since some templates render it."""
    if message["role"] != "tool" or message.get("name"):
        return message
    return {**message, "name": names.get(message["tool_call_id"])}


def _styled(message: Message, as_text: bool, with_content: bool, *, short_ids: bool) -> Message:
    styled = dict(message)
    if short_ids and "tool_call_id" in message:
        styled["tool_call_id"] = _short_id(message["tool_call_id"])
    if "tool_calls" in message:
        styled["content"] = message["content"] or ("" if with_content else None)
        styled["tool_calls"] = [_call(call, as_text, short_ids) for call in message["tool_calls"]]
    return styled


def _call(call: Mapping[str, Any], as_text: bool, short_ids: bool) -> Mapping[str, Any]:
    name, arguments = _raw_call(call)
    value = arguments if as_text else _parse_arguments(arguments)
    call_id = _short_id(call["id"]) if short_ids else call["id"]
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": value}}


def _parse_arguments(arguments: str) -> Any:
    try:
        return json.loads(arguments)
    except (ValueError, RecursionError):
        return arguments


def _short_id(call_id: str) -> str:
    return call_id if _SHORT_ID.fullmatch(call_id) else hashlib.sha256(call_id.encode()).hexdigest()[:9]


def _raw_call(call: Mapping[str, Any]) -> RawCall:
    return call["function"]["name"], call["function"]["arguments"] or "{}"


def _as_plain_text(messages: Sequence[Message], tool_format: str) -> Sequence[Message]:
    """Rewrite calls and results as plain text. Results merge with the next user message, as roles must alternate."""
    converted: list[Message] = []
    after_result = False
    for message in messages:
        result = message["role"] == "tool"
        if "tool_calls" in message:
            converted.append(_call_as_plain_text(message, tool_format))
        elif result or (after_result and message["role"] == "user"):
            returned = f"{message['name'] or 'The function'} returned:\n" if result else ""
            before = f"{converted.pop()['content']}\n\n" if after_result else ""
            converted.append({"role": "user", "content": before + returned + message_text(message)})
        else:
            converted.append(message)
        after_result = result or (after_result and message["role"] == "user")
    return converted


def _call_as_plain_text(message: Message, tool_format: str) -> Message:
    calls = FORMATS[tool_format].write([_raw_call(call) for call in message["tool_calls"]])
    others = {name: value for name, value in message.items() if name != "tool_calls"}
    return {**others, "content": "\n".join(filter(None, (message_text(message), calls)))}


def message_text(message: Message) -> str:
    content = message.get("content") or ""
    return content if isinstance(content, str) else "\n".join(part["text"] for part in content)
