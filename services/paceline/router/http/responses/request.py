"""Parses Responses API requests. The endpoint is stateless, so fields that need stored state are rejected."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

from paceline.router.http.fields import NeutralValues, drop_neutral_fields
from paceline.router.http.requests import CHAT_FIELDS, ParsedRequest
from paceline.router.http.translation import Translation
from paceline.router.http.validation import StrictBody, validate
from paceline.router.validation import check_count
from paceline.types.chat import ReasoningEffort
from paceline.types.errors import InvalidRequest, Unsupported

NEUTRAL: NeutralValues = {
    "access_programs": (None,),
    "background": (None, False),
    "background_options": (None,),
    "context_management": (None, []),
    "conversation": (None,),
    "enable_response_messages": (None, False),
    "image": (None,),
    "max_tool_calls": (None,),  # applies to built-in tools, which the server would run
    "moderation": (None,),
    "previous_input_messages": (None, []),
    "previous_response": (None,),
    "previous_response_id": (None,),
    "prompt": (None,),
    "truncation": (None, "disabled"),
}
_RENAMED = {
    "messages": "input",
    "max_tokens": "max_output_tokens",
    "max_completion_tokens": "max_output_tokens",
    "response_format": "text.format",
    "response_format.json_schema": "text.format",
    "response_format.json_schema.schema": "text.format.schema",
    "reasoning_effort": "reasoning.effort",
}
_CHAT_ONLY = {"logprobs", "n", "prompt_logprobs", "return_token_ids"}  # a response has no place for their results
_INCLUDE_LOGPROBS = "message.output_text.logprobs"
_INCLUDABLE = {_INCLUDE_LOGPROBS, "reasoning.encrypted_content"}  # the latter is a no-op: reasoning is sent as text
_TEXT_PARTS = ("input_text", "output_text", "text")  # not a set, because the value looked up may be unhashable


class _StreamOptions(StrictBody):
    include_obfuscation: Literal[False] | None = None


class _Text(StrictBody):
    format: dict[str, Any] | None = None
    verbosity: Literal["medium"] | None = None


class _Reasoning(StrictBody):
    effort: ReasoningEffort | None = None
    summary: str | None = None  # ignored: the whole reasoning is returned instead
    generate_summary: str | None = None
    context: Literal["auto"] | None = None  # the chat template decides which earlier reasoning the model sees
    mode: Literal["standard"] | None = None


class ResponseBody(StrictBody):
    """A stateless Responses API request."""

    input: Any
    instructions: str | None = None
    max_output_tokens: int | None = None
    text: _Text | None = None
    tools: list[dict[str, Any]] | None = None
    tool_choice: Any = None
    include: list[str] | None = None
    top_logprobs: int | None = None
    reasoning: _Reasoning | None = None
    stream_options: _StreamOptions | None = None
    store: bool | None = None  # ignored; the response always reports false
    metadata: dict[str, Any] | None = None


_OWN_FIELDS = ResponseBody.model_fields.keys() | NEUTRAL.keys()
CHAT_PASSTHROUGH = CHAT_FIELDS - _OWN_FIELDS - _RENAMED.keys() - _CHAT_ONLY
"""Fields that have the same name and meaning as in chat completions."""
FIELDS = _OWN_FIELDS | CHAT_PASSTHROUGH


def parse_response(body: Mapping[str, Any]) -> ParsedRequest:
    """Parse the body as a chat completion request. Errors name the fields that the client sent."""
    rest = drop_neutral_fields(body, NEUTRAL)
    parsed = validate(ResponseBody, {name: value for name, value in rest.items() if name not in CHAT_PASSTHROUGH})
    chat = {name: value for name, value in rest.items() if name in CHAT_PASSTHROUGH}
    translation = Translation(_RENAMED)
    if parsed.instructions is not None:
        translation.add_message("instructions", role="system", content=parsed.instructions)
    _add_input(translation, parsed.input)
    chat["max_completion_tokens"] = parsed.max_output_tokens
    chat["response_format"] = _to_response_format(parsed.text.format if parsed.text else None)
    chat["reasoning_effort"] = parsed.reasoning.effort if parsed.reasoning else None
    if set(parsed.include or ()) - _INCLUDABLE:
        raise Unsupported("include", got=parsed.include)
    if _INCLUDE_LOGPROBS in (parsed.include or ()):
        chat |= {"logprobs": True, "top_logprobs": parsed.top_logprobs}
    if parsed.tools:
        chat["tools"] = [_to_chat_tool(tool, f"tools.{index}") for index, tool in enumerate(parsed.tools)]
    if parsed.tool_choice is not None:
        chat["tool_choice"] = _to_chat_tool_choice(parsed.tool_choice)
    return translation.parse(chat)


def _add_input(translation: Translation, value: object) -> None:
    if isinstance(value, str):
        translation.add_message("input", role="user", content=value)
        return
    if not isinstance(value, list) or not value:
        raise InvalidRequest("input", expected="a string or a list of items", got=value)
    for index, item in enumerate(value):
        _add_item(translation, item, f"input.{index}")


def _add_item(translation: Translation, item: object, field: str) -> None:
    """Add an input item. The reasoning, message and calls of an earlier response become one assistant message."""
    if not isinstance(item, dict):
        raise InvalidRequest(field, expected="an input item", got=item)
    kind = item.get("type") or "message"
    last = translation.messages[-1] if translation.messages else {}
    assistant = last if last.get("role") == "assistant" else None
    if kind == "message":
        content = _to_chat_content(item.get("content"), f"{field}.content")
        if item.get("role") == "assistant" and assistant is not None and assistant["content"] is None:
            assistant["content"] = content
        else:
            translation.add_message(field, role=item.get("role"), content=content)
    elif kind == "reasoning":
        if reasoning := item.get("content") or item.get("summary"):  # an encrypted item has neither
            translation.add_message(field, role="assistant", content=None, reasoning=reasoning)
    elif kind == "function_call":
        function = {"name": item.get("name"), "arguments": item.get("arguments")}
        assistant = assistant or translation.add_message(field, role="assistant", content=None)
        assistant.setdefault("tool_calls", []).append({"id": item.get("call_id"), "function": function})
    elif kind == "function_call_output":
        output = _to_chat_content(item.get("output"), f"{field}.output")
        translation.add_message(field, role="tool", tool_call_id=item.get("call_id"), content=output)
    else:
        hint = "use message, reasoning, function_call or function_call_output"
        raise Unsupported(f"{field}.type", got=kind, hint=hint)


def _to_chat_content(value: object, field: str) -> object:
    if not isinstance(value, list):
        return value
    check_count(field, len(value))
    return [_to_chat_part(part, f"{field}.{index}") for index, part in enumerate(value)]


def _to_chat_part(part: object, field: str) -> dict[str, Any]:
    if not isinstance(part, dict):
        raise InvalidRequest(field, expected="a content part", got=part)
    if part.get("type") == "refusal":
        return part
    if part.get("type") not in _TEXT_PARTS:
        raise Unsupported(f"{field}.type", got=part.get("type"), hint="only text content is supported")
    return {"type": "text", "text": part.get("text")}


def _to_response_format(value: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Convert ``text.format`` to ``response_format``, which nests the schema's fields one level deeper."""
    if value is None or value.get("type") != "json_schema":
        return None if value is None else dict(value)
    spec = {name: item for name, item in value.items() if name != "type" and item is not None}
    return {"type": "json_schema", "json_schema": spec}


def _to_chat_tool(tool: Mapping[str, Any], field: str) -> dict[str, Any]:
    if tool.get("type") != "function":
        raise Unsupported(f"{field}.type", got=tool.get("type"), hint="only function tools are supported")
    if "function" in tool or "name" not in tool:
        expected = '{"type": "function", "name": …, "parameters": …}'
        raise InvalidRequest(field, expected=expected, got=tool, hint="this API's tools have no `function` level")
    if tool.get("async") not in (None, False):
        raise Unsupported(f"{field}.async", got=tool["async"], hint="the model always waits for a tool's result")
    return {
        "type": "function",
        "function": {name: value for name, value in tool.items() if name not in ("type", "async")},
    }


def _to_chat_tool_choice(choice: object) -> object:
    if isinstance(choice, dict) and choice.get("type") == "function":
        return {"type": "function", "function": {"name": choice.get("name")}}
    return choice
