"""Converts the input items of the Responses API to chat messages."""

import re
from collections.abc import Mapping
from typing import Any

from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.common.types.response_ids import is_continuation
from paceline.router.chat.custom_tools import arguments_of
from paceline.router.chat.media import TEXT_PARTS, Media
from paceline.router.chat.messages import parse_content, parse_reasoning, refuse_chat_fields
from paceline.router.http.responses.history import Located
from paceline.router.http.responses.tools import ResponseTools
from paceline.router.http.translation import Translation
from paceline.router.validation import check_count
from paceline.text.media import medium_of

_CALLS = ("function_call", "custom_tool_call")
_OUTPUTS = ("function_call_output", "custom_tool_call_output")
_NO_CALL = "unprompted"  # in place of a call's id
_TOOL_LISTS = ("additional_tools", "tool_search_output")
_BUILT_IN_ENDINGS = ("_call", "_call_output", "_list_tools", "_approval_request", "_approval_response")
_REASONING_START = re.compile(r"\A\s*(?:<[^<>\s]+>|\[[A-Z]+\])\s*")  # such as <think> or [THINK]


def tool_lists(items: Located) -> dict[str, object]:
    """Return the lists of tools that items add, by their paths."""
    return {f"{field}.tools": item.get("tools") for field, item in items.items() if item.get("type") in _TOOL_LISTS}


def add_input(translation: Translation, items: Located, tools: ResponseTools) -> None:
    for field, item in items.items():
        _add_item(translation, item, field, tools)


def drop_earlier_reasoning(translation: Translation) -> None:
    """Keep only the reasoning that follows the user's last message."""
    is_earlier = False
    for message in reversed(translation.messages):
        is_earlier |= message["role"] == "user"
        if is_earlier:
            message.pop("reasoning", None)


def _add_item(translation: Translation, item: Mapping[str, Any], field: str, tools: ResponseTools) -> None:
    """Add an input item. The reasoning, message and calls of an earlier response become one assistant message."""
    kind = item.get("type") or "message"
    last = translation.messages[-1] if translation.messages else {}
    assistant = last if last.get("role") == "assistant" else None
    is_continued = assistant is not None and "tool_calls" not in assistant and is_continuation(item.get("id"))
    if kind == "message":
        _add_message(translation, item, field, is_continued=is_continued)
    elif kind == "reasoning":
        reasoning = item.get("content") or item.get("summary")  # an encrypted item has neither
        if reasoning and is_continued:
            _continue_reasoning(last, reasoning, field)
        elif reasoning:
            translation.add_message(field, role="assistant", content=None, reasoning=reasoning)
    elif kind in _CALLS:
        assistant = assistant or translation.add_message(field, role="assistant", content=None)
        assistant.setdefault("tool_calls", []).append(_to_chat_call(item, field, tools))
    elif kind in _OUTPUTS:
        _add_output(translation, item, field, tools)
    elif isinstance(kind, str) and kind.endswith(_BUILT_IN_ENDINGS):
        translation.enter("user" if kind.endswith(("_output", "_response")) else "assistant")
        translation.media.omit_built_in(item, field)
    elif kind not in _TOOL_LISTS:
        hint = "use messages, reasoning, and the calls and outputs of function and custom tools"
        raise Unsupported(f"{field}.type", got=kind, hint=hint)


def _add_message(translation: Translation, item: Mapping[str, Any], field: str, *, is_continued: bool) -> None:
    refuse_chat_fields(item, field)
    role, last = item.get("role"), translation.messages[-1] if translation.messages else {}
    translation.enter(role)
    content = _to_chat_content(item.get("content"), f"{field}.content", translation.media)
    if role == last.get("role") == "assistant" and last["content"] is None:
        last["content"] = content
    elif role == "assistant" and is_continued:
        last["content"] = _text_of(last["content"], field) + _text_of(content, field)
    else:
        translation.add_message(field, role=role, content=content)


def _text_of(content: object, field: str) -> str:
    text = parse_content(content or "", f"{field}.content")
    return text if isinstance(text, str) else "\n".join(text)


def _continue_reasoning(message: dict[str, Any], reasoning: object, field: str) -> None:
    """The model went on reasoning, so any text that the message had was the start of that."""
    begun = _REASONING_START.sub("", _text_of(message["content"], field))
    earlier = parse_reasoning(message.get("reasoning"), field)
    message |= {"content": None, "reasoning": earlier + begun + parse_reasoning(reasoning, field)}


def _add_output(translation: Translation, item: Mapping[str, Any], field: str, tools: ResponseTools) -> None:
    translation.enter("tool")
    output, call_id = item.get("output"), item.get("call_id")
    if isinstance(output, list):
        output = list(translation.media.result_texts(output, f"{field}.output"))
    if call_id is None and item.get("name"):  # a tool reports unasked, so only its name shows what this is
        name = tools.flat_name(item, field)
        output = [f"{name} reported:", *(output if isinstance(output, list) else [output or ""])]
        call_id = _NO_CALL
    translation.add_message(field, role="tool", tool_call_id=call_id, content=output)


def _to_chat_call(item: Mapping[str, Any], field: str, tools: ResponseTools) -> dict[str, Any]:
    is_custom = item["type"] == "custom_tool_call"
    arguments = arguments_of(item.get("input"), f"{field}.input") if is_custom else item.get("arguments")
    return {"id": item.get("call_id"), "function": {"name": tools.flat_name(item, field), "arguments": arguments}}


def _to_chat_content(value: object, field: str, media: Media) -> object:
    if not isinstance(value, list):
        return value
    check_count(field, len(value))
    return [_to_chat_part(part, f"{field}.{index}", media) for index, part in enumerate(value)]


def _to_chat_part(part: object, field: str, media: Media) -> dict[str, Any]:
    if not isinstance(part, dict):
        raise InvalidRequest(field, expected="a content part", got=part)
    if part.get("type") == "refusal":
        return part
    if medium_of(part):
        return {"type": "text", "text": media.text(part, field)}
    if part.get("type") not in TEXT_PARTS:
        raise Unsupported(f"{field}.type", got=part.get("type"), hint="send only text and images")
    return {"type": "text", "text": part.get("text")}
