"""Parses chat messages, in the form of OpenAI's chat completions.

Clients send back the assistant and tool messages that their SDK or framework built, with whatever bookkeeping it added.
In these, any field is ignored unless it is known to carry content or an instruction.
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from paceline.common.types.errors import InvalidRequest, Unsupported, fields_of
from paceline.common.types.requests import Content, MessageBody, Text, ToolCall, ToolResult
from paceline.router.chat.custom_tools import arguments_of
from paceline.router.chat.media import TEXT_PARTS, Media
from paceline.router.chat.tools import parse_name
from paceline.router.validation import (
    MAX_ITEMS,
    UNKNOWN_FIELD_HINT,
    UNKNOWN_PARAMETER,
    check_count,
    missing,
    normalise_role,
    parse_text,
    require_shallow,
)
from paceline.text.media import MEDIA_FIELDS, medium_of

MAX_CALL_ID_CHARS = 128
# These would change the output, so they are accepted only if they are empty.
_UNSUPPORTED_FIELDS = frozenset({"documents", "function_call", "tools"})
PREFILL_FIELDS = ("partial", "prefix")  # Moonshot's, and Mistral's and DeepSeek's, on the message to continue
_IGNORED_FIELDS = frozenset({
    "additional_kwargs", "annotations", "cache_control", "id", "metadata", "provider_specific_fields", "status",
    "timestamp", "type",
})  # fmt: skip
_READ_FIELDS = {"role", "content", "name", "tool_calls", "tool_call_id", *MEDIA_FIELDS, *PREFILL_FIELDS}
_KNOWN_FIELDS = _READ_FIELDS | _UNSUPPORTED_FIELDS | _IGNORED_FIELDS
_RETURNED_ROLES = ("assistant", "tool")
_REASONING_FIELDS = ("reasoning_content", "reasoning", "thinking", "thinking_blocks", "reasoning_details")
# Not a set, because the value looked up may be unhashable.
_REASONING_PARTS = ("thinking", "redacted_thinking", "reasoning", "reasoning_text")
# Claude Code starts its system prompt with this line. Some gateways append the next block without a line break.
_BILLING_LINE = re.compile(r"^x-anthropic-billing-header:(?:(?: ?[\w-]++=[^;\s]*+;?)++ ?|.*)[\r\n]*", re.MULTILINE)

Messages = tuple[tuple[str, Content], ...]


def parse_messages(
    messages: Sequence[Mapping[str, Any]], field: str = "messages", media: Media | None = None
) -> Messages:
    media = Media() if media is None else media
    parsed = []
    for index, message in enumerate(messages):
        media.enter(index, message.get("role"))
        parsed.append(_parse_message(message, f"{field}.{index}", media))
    media.settle(parsed)
    return tuple(parsed)


def refuse_chat_fields(message: Mapping[str, Any], path: str) -> None:
    """Raise Unsupported if a message of another API carries content in a field that only chat completions read."""
    if name := next(filter(message.get, (*MEDIA_FIELDS, *sorted(_UNSUPPORTED_FIELDS), "tool_calls")), None):
        problem = "this API's messages do not have this field"
        raise Unsupported(f"{path}.{name}", problem=problem, hint="send its content in this API's own form")


def drop_unknown_message_fields(messages: object) -> list[str]:
    """Remove the fields that ``parse_messages`` would reject as unknown, and return their paths."""
    dropped: list[str] = []
    for index, message in enumerate(messages if isinstance(messages, list) else ()):
        if isinstance(message, dict) and message.get("role") not in _RETURNED_ROLES:
            for name in message.keys() - _KNOWN_FIELDS:
                del message[name]
                dropped.append(f"messages.{index}.{name}")
    return dropped


def _parse_message(message: Mapping[str, Any], path: str, media: Media) -> tuple[str, Content]:
    check_count(path, len(message))
    if "role" not in message:
        raise missing(f"{path}.role")
    role = normalise_role(message["role"], f"{path}.role")
    message = _without_media(message, path, media)
    _check_fields(message, role, path)
    name = parse_text(message.get("name") or "", f"{path}.name")
    if role == "assistant":
        body = _parse_assistant(message, name, path)
        return role, body if body.calls or body.reasoning or name else body.text
    if "content" not in message:
        raise missing(f"{path}.content")
    if role == "tool":
        result = _parse_result(message["content"], f"{path}.content", media)
        return role, ToolResult(result, _parse_call_id(message.get("tool_call_id"), f"{path}.tool_call_id"), name)
    text = parse_content(message["content"], f"{path}.content")
    if role == "system":
        text = _without_billing_line(text)
    return role, MessageBody(text, name=name) if name else text


def _without_media(message: Mapping[str, Any], path: str, media: Media) -> Mapping[str, Any]:
    """Return a message with markers and notes in its content, for the media there and in its other fields."""
    content = message.get("content")
    if isinstance(content, list):
        check_count(f"{path}.content", len(content))
        content = [
            media.text(part, f"{path}.content.{index}") if medium_of(part) else part
            for index, part in enumerate(content)
        ]
    for name in filter(message.get, MEDIA_FIELDS):
        field, value = f"{path}.{name}", message[name]
        parts = list(content if isinstance(content, list) else filter(None, [content]))
        if MEDIA_FIELDS[name] == "image" and isinstance(value, list):  # Ollama's form
            content = [*parts, *(media.image(item, field, refused_as=field) for item in value)]
        else:
            content = [*parts, media.note(MEDIA_FIELDS[name], field, refused_as=field)]
    return {**message, "content": content} if isinstance(content, list) else message


def _parse_result(content: object, field: str, media: Media) -> Text:
    if isinstance(content, list):
        return media.result_texts(content, field)
    return "" if content is None else parse_text(content, field)


def _without_billing_line(text: Text) -> Text:
    """It is not meant for the model, and changes with every request, so that no prefix would ever be cached."""
    if isinstance(text, str):
        return _BILLING_LINE.sub("", text, count=1) if "x-anthropic-billing-header" in text else text
    return tuple(rest for part in text if (rest := str(_without_billing_line(part))) or not part)


def _check_fields(message: Mapping[str, Any], role: str, path: str) -> None:
    for name, value in message.items():
        misplaced = (name == "tool_calls" and role != "assistant") or (name == "tool_call_id" and role != "tool")
        if value and (misplaced or name in _UNSUPPORTED_FIELDS):
            raise Unsupported(f"{path}.{name}", got=value, hint="remove the field")
        if value and name not in _KNOWN_FIELDS and role not in _RETURNED_ROLES:
            problem = "this field is unknown"
            raise InvalidRequest(f"{path}.{name}", problem=problem, hint=UNKNOWN_FIELD_HINT, code=UNKNOWN_PARAMETER)


def _parse_assistant(message: Mapping[str, Any], name: str, path: str) -> MessageBody:
    content = message.get("content")
    text = (message.get("refusal") or "") if content is None else content
    sources = [(f"{path}.{key}", message.get(key)) for key in _REASONING_FIELDS] + [
        (f"{path}.content", _reasoning_parts(content))
    ]
    reasoning = next(filter(None, (parse_reasoning(value, field) for field, value in sources)), "")
    calls = _parse_calls(message.get("tool_calls") or [], f"{path}.tool_calls")
    return MessageBody(parse_content(text, f"{path}.content", from_assistant=True), calls, reasoning, name)


def _reasoning_parts(content: object) -> list[Any]:
    return list(filter(_is_reasoning_part, content)) if isinstance(content, list) else []


def _is_reasoning_part(part: object) -> bool:
    return isinstance(part, dict) and part.get("type") in _REASONING_PARTS


def parse_reasoning(value: object, field: str) -> str:
    """Accept text, or a list of blocks in which providers wrap it. Encrypted blocks and summaries have none."""
    if not isinstance(value, list):
        return parse_text(value, field) if isinstance(value, str) else ""
    check_count(field, len(value))
    blocks = (block for block in value if isinstance(block, dict))
    texts = (block.get("thinking") or block.get("reasoning") or block.get("text") for block in blocks)
    return parse_text("".join(text for text in texts if isinstance(text, str)), field)


def parse_content(value: object, field: str, *, from_assistant: bool = False) -> Text:
    if not isinstance(value, list):
        return parse_text(value, field)
    check_count(field, len(value))
    return tuple(
        _parse_part(part, f"{field}.{index}")
        for index, part in enumerate(value)
        if not (from_assistant and _is_reasoning_part(part))
    )


def _parse_part(part: object, field: str) -> str:
    """Return a part's text. Its other fields, such as ``cache_control`` and ``annotations``, are ignored."""
    if isinstance(part, str):  # LangChain allows these among parts
        return parse_text(part, field)
    if not isinstance(part, dict):
        raise InvalidRequest(field, expected="a content part", got=part)
    kind = part.get("type")
    key = "refusal" if kind == "refusal" else "text"
    if isinstance(kind, str) and kind not in (*TEXT_PARTS, "refusal"):
        raise Unsupported(f"{field}.type", got=kind, hint="send only text and images")
    if not isinstance(kind, str) or key not in part:
        raise InvalidRequest(field, expected='{"type": "text", "text": …}', got=fields_of(part))
    return parse_text(part[key], f"{field}.{key}")


def _parse_calls(calls: object, field: str) -> tuple[ToolCall, ...]:
    if not isinstance(calls, list):
        raise InvalidRequest(field, expected="a list of tool calls", got=calls)
    check_count(field, len(calls), MAX_ITEMS["tool_calls"])
    return tuple(_parse_call(call, f"{field}.{index}") for index, call in enumerate(calls))


def _parse_call(call: object, path: str) -> ToolCall:
    if isinstance(call, dict) and call.get("type") == "custom" and isinstance(custom := call.get("custom"), dict):
        return ToolCall(
            _parse_call_id(call.get("id"), f"{path}.id"),
            parse_name(custom.get("name"), f"{path}.custom.name"),
            arguments_of(custom.get("input"), f"{path}.custom.input"),
        )
    if isinstance(call, dict) and call.get("type") not in (None, "function"):
        raise Unsupported(f"{path}.type", got=call["type"], hint="use the type function")
    function = call.get("function") if isinstance(call, dict) else None
    if not isinstance(call, dict) or not isinstance(function, dict):
        expected = '{"id": …, "type": "function", "function": {"name": …, "arguments": …}}'
        raise InvalidRequest(path, expected=expected, got=call)
    arguments = function.get("arguments")
    if isinstance(arguments, dict):  # as in transformers' and Anthropic's formats
        require_shallow(arguments, f"{path}.function.arguments")
        arguments = json.dumps(arguments, ensure_ascii=False)
    return ToolCall(
        _parse_call_id(call.get("id"), f"{path}.id"),
        parse_name(function.get("name"), f"{path}.function.name"),
        parse_text("" if arguments is None else arguments, f"{path}.function.arguments"),
    )


def _parse_call_id(value: object, field: str) -> str:
    if not isinstance(value, str) or not 0 < len(value) <= MAX_CALL_ID_CHARS:
        raise InvalidRequest(field, expected=f"a tool call id of 1 to {MAX_CALL_ID_CHARS} characters", got=value)
    return parse_text(value, field)
