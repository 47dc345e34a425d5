"""Converts chat messages and tools to protobuf. Mappings have the form of OpenAI's chat completions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from paceline_client import _checks as checks
from paceline_client._chat import Message, Tool, ToolCall
from paceline_client._images import PlacedImages, leading_images, split_parts
from paceline_client._proto import generation_pb2
from paceline_client._schemas import dump_json, dump_schema

MessageLike = Message | Mapping[str, Any]

_TEXT_FIELDS = ("role", "content", "reasoning", "tool_call_id", "name")
_MESSAGE_KEYS = {*_TEXT_FIELDS, "reasoning_content", "tool_calls", "images"}
_TOOL_CHOICES = {
    "auto": generation_pb2.TOOL_CHOICE_AUTO,
    "none": generation_pb2.TOOL_CHOICE_NONE,
    "required": generation_pb2.TOOL_CHOICE_REQUIRED,
}


def add_message(request: generation_pb2.GenerateRequest, value: MessageLike) -> None:
    images: PlacedImages = []
    if isinstance(value, Mapping) and isinstance(value.get("content"), list) and value["content"]:
        text, images = split_parts(value["content"])
        value = {**value, "content": text}
    message = value if isinstance(value, Message) else _message_from(value)
    calls = [
        generation_pb2.ToolCall(**_texts("messages.tool_calls", _call_from(call), ("id", "name", "arguments")))
        for call in message.tool_calls
    ]
    added = request.chat.messages.add(**_texts("messages", message, _TEXT_FIELDS), tool_calls=calls)
    for offset, file in (*leading_images(message.images), *images):
        added.images.add(index=len(request.images), offset=offset)
        request.images.append(file)


def build_chat_options(options: Mapping[str, Any]) -> generation_pb2.ChatOptions:
    tools = options.get("tools") or ()
    if not isinstance(tools, Sequence):
        raise checks.invalid("tools", expected="a list of tools", got=tools)
    built = generation_pb2.ChatOptions(
        tools=map(_build_tool, tools),
        reasoning_effort=checks.text("reasoning_effort", options.get("reasoning_effort") or ""),
    )
    choice = options.get("tool_choice") or "auto"
    if isinstance(choice, Tool):
        built.required_tool = checks.text("tool_choice", choice.name)
    elif isinstance(choice, str) and choice in _TOOL_CHOICES:
        built.tool_choice = _TOOL_CHOICES[choice]
    else:
        raise checks.invalid("tool_choice", expected="auto, none, required or a Tool", got=choice)
    if (parallel := options.get("parallel_tool_calls")) is not None:
        built.parallel_tool_calls = checks.boolean("parallel_tool_calls", parallel)
    if (budget := options.get("thinking_token_budget")) is not None:
        expected = "a whole number from 0 to 2^31"
        built.thinking_token_budget = checks.integer("thinking_token_budget", budget, 0, 2**31, expected)
    if kwargs := options.get("chat_template_kwargs"):
        built.template_kwargs = dump_json("chat_template_kwargs", kwargs)
    return built


def _texts(prefix: str, source: object, names: Sequence[str]) -> dict[str, Any]:
    return {name: checks.text(f"{prefix}.{name}", getattr(source, name)) for name in names}


def _message_from(value: object) -> Message:
    given = {name: item for name, item in value.items() if item not in (None, [])} if isinstance(value, Mapping) else {}
    has_body = "content" in given or "tool_calls" in given
    if "role" not in given or not has_body or not given.keys() <= _MESSAGE_KEYS:
        raise checks.invalid("messages", expected="mappings with role and content", got=value, hint="or pass Messages")
    given.setdefault("reasoning", given.pop("reasoning_content", ""))
    if not isinstance(given.get("tool_calls", ()), list | tuple):
        raise checks.invalid("messages.tool_calls", expected="a list of calls", got=given["tool_calls"])
    return Message(**given)


def _call_from(value: object) -> ToolCall:
    if isinstance(value, ToolCall):
        return value
    if not isinstance(value, Mapping) or not isinstance(function := value.get("function"), Mapping):
        raise checks.invalid("messages.tool_calls", expected="ToolCalls, or mappings with id and function", got=value)
    return ToolCall(value.get("id", ""), function.get("name", ""), function.get("arguments", ""))


def _build_tool(value: object) -> generation_pb2.Tool:
    function = value.get("function") if isinstance(value, Mapping) else None
    given = {name: item for name, item in function.items() if item is not None} if isinstance(function, Mapping) else {}
    tool = Tool(**given) if "name" in given and given.keys() <= Tool.__annotations__.keys() else value
    if not isinstance(tool, Tool) or not isinstance(tool.strict, bool):
        raise checks.invalid("tools", expected='Tools, or mappings with "type" and "function"', got=value)
    parameters = "" if tool.parameters is None else dump_schema("tools.parameters", tool.parameters)
    return generation_pb2.Tool(
        **_texts("tools", tool, ("name", "description")), parameters=parameters, strict=tool.strict
    )
