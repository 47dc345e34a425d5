"""Puts tools, calls and results in the form that a chat template expects, or in plain text if it renders none."""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import count, groupby
from typing import Any, Literal

from paceline.text.messages import Conversation, Message, calls_of, merged, message_text, paragraphs
from paceline.text.tools.formats import FORMATS

Tools = Sequence[Mapping[str, Any]]
IdStyle = Literal["given", "short", "named"]
"""Mistral's templates reject all but short ids. Kimi's write the id in place of the function's name."""

_SHORT_ID = re.compile("[A-Za-z0-9]{9}")
_SECTION = """\
You can call functions. These are on offer, each with a JSON schema of its arguments:
{functions}
To call functions, answer with nothing but the calls, written like this:
{example}
Their results follow in the next message. Where no function helps, answer in plain words."""


@dataclass(frozen=True, slots=True)
class CallStyle:
    """How a template expects calls."""

    ids: IdStyle
    arguments_as_text: bool
    needs_content: bool

    def apply(self, messages: Conversation) -> Iterator[Message]:
        ids: dict[str | None, str] = {}
        positions = count()
        for message in messages:
            calls = []
            for call in calls_of(message):
                name, arguments = call["function"]["name"], arguments_text(call)
                call_id = ids[call.get("id")] = self._id(call.get("id", ""), name, next(positions))
                value = arguments if self.arguments_as_text else parse_arguments(call)
                calls.append({"id": call_id, "type": "function", "function": {"name": name, "arguments": value}})
            if calls:
                content = message.get("content") or ("" if self.needs_content else None)
                yield {**message, "content": content, "tool_calls": calls}
            elif given := message.get("tool_call_id"):
                yield {**message, "tool_call_id": ids.get(given) or self._id(given)}
            else:
                yield message

    def _id(self, given: str, name: str = "", position: int = 0) -> str:
        if self.ids == "short" and not _SHORT_ID.fullmatch(given):
            return hashlib.sha256(given.encode()).hexdigest()[:9]
        if self.ids == "named" and name and not given.startswith(f"functions.{name}:"):
            return f"functions.{name}:{position}"
        return given


def arguments_text(call: Mapping[str, Any]) -> str:
    arguments = call["function"].get("arguments") or "{}"
    return arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)


def parse_arguments(call: Mapping[str, Any]) -> Any:
    """Return the arguments' value, or their text if it is not valid JSON."""
    text = arguments_text(call)
    try:
        value = json.loads(text)
        json.dumps(value, ensure_ascii=False).encode()  # an escape may hide a lone surrogate, which has no tokens
    except ValueError, RecursionError:
        return text
    return value


def with_result_names(messages: Conversation) -> Iterator[Message]:
    """Add the tool's name to each result, since some templates render it. Clients may reuse ids in later turns."""
    names: dict[str | None, str] = {}
    for message in messages:
        names.update((call.get("id"), call["function"]["name"]) for call in calls_of(message))
        is_unnamed = message["role"] == "tool" and not message.get("name")
        yield {**message, "name": names.get(message.get("tool_call_id"))} if is_unnamed else message


def with_tool_section(messages: Conversation, tools: Tools, tool_format: str) -> Conversation:
    """Describe the tools in the system message."""
    example = FORMATS[tool_format].write([("function_name", '{"argument": "value"}')])
    listed = "\n".join(json.dumps(tool["function"], ensure_ascii=False) for tool in tools)
    section = _SECTION.format(functions=listed, example=example)
    first, *rest = messages
    if first["role"] != "system":
        return [{"role": "system", "content": section}, *messages]
    return [{**first, "content": paragraphs((message_text(first), section))}, *rest]


def calls_as_text(message: Message, tool_format: str) -> Message:
    if not calls_of(message):
        return message
    calls = FORMATS[tool_format].write([(call["function"]["name"], arguments_text(call)) for call in calls_of(message)])
    return {**message, "content": "\n".join(filter(None, (message_text(message), calls))), "tool_calls": None}


def result_as_text(message: Message) -> Message:
    return {"role": "user", "content": f"{message.get('name') or 'The function'} returned:\n{message_text(message)}"}


def results_as_text(messages: Conversation) -> Iterator[Message]:
    """Turn results, and the user messages next to them, into one user message."""
    for _, group in groupby(messages, key=lambda message: message["role"] in ("tool", "user")):
        run = list(group)
        if any(message["role"] == "tool" for message in run):
            yield merged([result_as_text(message) if message["role"] == "tool" else message for message in run])
        else:
            yield from run


def with_optional_fields(tool: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add the fields of a definition that are optional, but that some templates read unchecked."""
    function = tool["function"]
    parameters = _complete_schema({"type": "object", **function.get("parameters", {})})
    return {**tool, "function": {**function, "description": function.get("description", ""), "parameters": parameters}}


def _complete_schema(schema: Any) -> Any:
    schema = {} if schema is True else schema
    if not isinstance(schema, dict):
        return schema
    complete = {"description": "", **schema}
    if schema.get("type") == "object":
        complete = {"properties": {}, "required": [], **complete}
    if isinstance(properties := schema.get("properties"), dict):
        complete["properties"] = {name: _complete_schema(value) for name, value in properties.items()}
    if schema.get("type") == "array":
        complete["items"] = _complete_schema(schema.get("items", {}))
    return complete
