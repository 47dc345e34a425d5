"""Converts the chat messages, options and deltas of the gRPC API. Validation is that of chat completions."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from paceline.common.runtime.strict_json import parse_json
from paceline.common.types.chat import ChatOptions, Delta, ParsedCall, ParsedReasoning, ParsedText
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import Request
from paceline.router.chat.media import MAX_SOURCE_IMAGES, Media
from paceline.router.chat.messages import Messages, parse_messages
from paceline.router.chat.options import dump_template_kwargs, parse_effort
from paceline.router.chat.tools import MAX_TOOLS_CHARS, parse_tools
from paceline.router.validation import MAX_ITEMS, check_count
from paceline.v1 import generation_pb2 as generation

MAX_TOTAL_CALLS = 2**14  # in the history
MAX_JSON_SEPARATORS = 2**16  # bounds the values to parse on the event loop, as for an HTTP body
_TOOL_CHOICES = {
    generation.TOOL_CHOICE_UNSPECIFIED: "auto",
    generation.TOOL_CHOICE_AUTO: "auto",
    generation.TOOL_CHOICE_NONE: "none",
    generation.TOOL_CHOICE_REQUIRED: "required",
}


def check_chat_counts(message: generation.GenerateRequest) -> None:
    messages, options = message.chat.messages, message.chat_options
    check_count("messages", len(messages))
    check_count("chat.messages.tool_calls", sum(len(turn.tool_calls) for turn in messages), MAX_TOTAL_CALLS)
    check_count("images", len(message.images), MAX_SOURCE_IMAGES)
    num_positions = len(message.resume.images) + sum(len(turn.images) for turn in messages)
    check_count("images", num_positions, MAX_SOURCE_IMAGES)
    check_count("tools", len(options.tools), MAX_ITEMS["tools"])
    texts = [options.template_kwargs, *(tool.parameters for tool in options.tools)]
    check_count("chat_options (characters of JSON)", sum(map(len, texts)), MAX_TOOLS_CHARS)
    check_count("chat_options (JSON values)", sum(text.count(",") for text in texts), MAX_JSON_SEPARATORS)


def from_chat(message: generation.Chat, files: Sequence[bytes], media: Media) -> Messages:
    if not message.messages:
        raise InvalidRequest("chat.messages", expected="at least one message", got=[])
    indices = [image.index for turn in message.messages for image in turn.images]
    if indices != list(range(len(files))):
        raise InvalidRequest(
            "chat.messages.images", expected="each of the request's images once, in order", got=indices
        )
    turns = [_message_json(turn) for turn in message.messages]
    for number, turn in enumerate(message.messages):
        if turn.images:
            media.enter(number, turn.role)
            turns[number]["content"] = _with_markers(turn, f"chat.messages.{number}.images", files, media)
    messages = parse_messages(turns, "chat.messages")
    media.settle(messages)
    return messages


def _with_markers(turn: generation.ChatMessage, field: str, files: Sequence[bytes], media: Media) -> str:
    content = turn.content
    pieces: list[str] = []
    offset = 0
    for number, image in enumerate(turn.images):
        if not offset <= image.offset <= len(content):
            raise InvalidRequest(f"{field}.{number}.offset", expected=f"{offset} to {len(content)}", got=image.offset)
        marker = media.add(files[image.index], f"{field}.{number}", is_base64=False, refused_as=field)
        pieces += content[offset : image.offset], marker
        offset = image.offset
    return "".join(pieces) + content[offset:]


def with_chat_options(request: Request, message: generation.ChatOptions) -> Request:
    if request.messages is None and request.resume is None:
        problem = "they apply only to a chat, not to text or tokens"
        raise InvalidRequest("chat_options", problem=problem, hint="send a chat, or leave them out")
    if message.tool_choice not in _TOOL_CHOICES:
        raise InvalidRequest("tool_choice", expected="a known choice", got=message.tool_choice)
    named = {"type": "function", "function": {"name": message.required_tool}}
    tools, tool_options = parse_tools(
        [_tool_json(tool, f"tools.{index}.parameters") for index, tool in enumerate(message.tools)],
        named if message.required_tool else _TOOL_CHOICES[message.tool_choice],
        message.parallel_tool_calls if message.HasField("parallel_tool_calls") else None,
    )
    kwargs = parse_json(message.template_kwargs.encode() or b"{}", "chat_template_kwargs")
    if not isinstance(kwargs, dict):
        raise InvalidRequest("chat_template_kwargs", expected="a JSON object", got=kwargs)
    options = ChatOptions(
        tools=tool_options,
        reasoning_effort=parse_effort(message.reasoning_effort, "reasoning_effort")
        if message.reasoning_effort
        else None,
        thinking_token_budget=message.thinking_token_budget if message.HasField("thinking_token_budget") else None,
        reasoning_format="separate",
    )
    return replace(request, tools=tools, chat=options, template_kwargs=dump_template_kwargs(kwargs))


def client_error(error: Exception) -> Exception:
    """Shorten the path of an error within a tool, which has no ``function`` level in this API."""
    if isinstance(error, InvalidRequest) and ".function." in error.field:
        return error.renamed(error.field.replace(".function.", ".", 1))
    return error


def add_delta(delta: Delta, tokens: generation.Tokens) -> None:
    if isinstance(delta, ParsedText):
        tokens.deltas.add().content = delta.text
    elif isinstance(delta, ParsedReasoning):
        tokens.deltas.add().reasoning = delta.text
    elif isinstance(delta, ParsedCall):
        tokens.deltas.add(tool_call=generation.ToolCallDelta(index=delta.index, id=delta.call_id, name=delta.name))
    else:
        tokens.deltas.add(tool_call=generation.ToolCallDelta(index=delta.index, arguments=delta.text))


def _message_json(message: generation.ChatMessage) -> dict[str, Any]:
    calls = [
        {"id": call.id, "function": {"name": call.name, "arguments": call.arguments}} for call in message.tool_calls
    ]
    names = ("role", "content", "name", "reasoning", "tool_call_id")
    return {name: getattr(message, name) for name in names} | {"tool_calls": calls}


def _tool_json(tool: generation.Tool, field: str) -> dict[str, Any]:
    function = {"name": tool.name, "description": tool.description or None, "strict": tool.strict}
    parameters = parse_json(tool.parameters.encode() or b"null", field)
    return {"type": "function", "function": function | {"parameters": parameters}}
