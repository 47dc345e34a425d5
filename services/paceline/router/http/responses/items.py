"""Converts the input items of the Responses API to chat messages."""

from collections.abc import Mapping, Sequence
from typing import Any

from paceline.router.chat.custom_tools import arguments_of
from paceline.router.chat.media import TEXT_PARTS, Media, newest_index
from paceline.router.http.responses.tools import ResponseTools
from paceline.router.http.translation import Translation
from paceline.router.validation import check_count, missing
from paceline.text.media import medium_of
from paceline.types.errors import InvalidRequest, Unsupported

Located = dict[str, Mapping[str, Any]]  # items by their paths

_CALLS = ("function_call", "custom_tool_call")
_OUTPUTS = ("function_call_output", "custom_tool_call_output")
_NO_CALL = "unprompted"  # in place of a call's id
_TOOL_LISTS = ("additional_tools", "tool_search_output")
_BUILT_IN_ENDINGS = ("_call", "_call_output", "_list_tools", "_approval_request", "_approval_response")


def locate_items(value: object, history: Sequence[Mapping[str, Any]]) -> Located:
    """Return the items of the previous response and then those of ``input``, by their paths."""
    located = {f"previous_response_id.{index}": item for index, item in enumerate(history)}
    if isinstance(value, str):
        return located | {"input": {"role": "user", "content": value}}
    if history and not value:
        return located
    if value is None:
        raise missing("input")
    if not isinstance(value, list) or not value:
        raise InvalidRequest("input", expected="a string or a non-empty list of items", got=value)
    check_count("input", len(history) + len(value))
    for index, item in enumerate(value):
        if not isinstance(item, dict):
            raise InvalidRequest(f"input.{index}", expected="an input item", got=item)
        located[f"input.{index}"] = item
    return located


def tool_lists(items: Located) -> dict[str, object]:
    """Return the lists of tools that items add, by their paths."""
    return {f"{field}.tools": item.get("tools") for field, item in items.items() if item.get("type") in _TOOL_LISTS}


def add_input(translation: Translation, items: Located, tools: ResponseTools) -> None:
    roles = ["developer" if item.get("type") in _TOOL_LISTS else item.get("role") for item in items.values()]
    newest = newest_index(roles)
    for index, (field, item) in enumerate(items.items()):
        _add_item(translation, item, field, tools, is_newest=index >= newest)


def _add_item(
    translation: Translation, item: Mapping[str, Any], field: str, tools: ResponseTools, *, is_newest: bool
) -> None:
    """Add an input item. The reasoning, message and calls of an earlier response become one assistant message."""
    kind = item.get("type") or "message"
    last = translation.messages[-1] if translation.messages else {}
    assistant = last if last.get("role") == "assistant" else None
    if kind == "message":
        content = _to_chat_content(item.get("content"), f"{field}.content", translation.media, is_newest=is_newest)
        if item.get("role") == "assistant" and assistant is not None and assistant["content"] is None:
            assistant["content"] = content
        else:
            translation.add_message(field, role=item.get("role"), content=content)
    elif kind == "reasoning":
        if reasoning := item.get("content") or item.get("summary"):  # an encrypted item has neither
            translation.add_message(field, role="assistant", content=None, reasoning=reasoning)
    elif kind in _CALLS:
        assistant = assistant or translation.add_message(field, role="assistant", content=None)
        assistant.setdefault("tool_calls", []).append(_to_chat_call(item, field, tools))
    elif kind in _OUTPUTS:
        _add_output(translation, item, field, tools)
    elif isinstance(kind, str) and kind.endswith(_BUILT_IN_ENDINGS):  # the conversation began with another server
        translation.warnings.add("omitted_content", field, "This item was left out, because its tool is not supported.")
    elif kind not in _TOOL_LISTS:
        hint = "use messages, reasoning, and the calls and outputs of function and custom tools"
        raise Unsupported(f"{field}.type", got=kind, hint=hint)


def _add_output(translation: Translation, item: Mapping[str, Any], field: str, tools: ResponseTools) -> None:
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


def _to_chat_content(value: object, field: str, media: Media, *, is_newest: bool) -> object:
    if not isinstance(value, list):
        return value
    check_count(field, len(value))
    return [_to_chat_part(part, f"{field}.{index}", media, is_newest=is_newest) for index, part in enumerate(value)]


def _to_chat_part(part: object, field: str, media: Media, *, is_newest: bool) -> dict[str, Any]:
    if not isinstance(part, dict):
        raise InvalidRequest(field, expected="a content part", got=part)
    if part.get("type") == "refusal":
        return part
    if medium_of(part):
        return {"type": "text", "text": media.text(part, field, is_newest=is_newest)}
    if part.get("type") not in TEXT_PARTS:
        raise Unsupported(f"{field}.type", got=part.get("type"), hint="send only text and images")
    return {"type": "text", "text": part.get("text")}
