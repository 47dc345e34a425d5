"""OpenAI's Responses API, implemented by translating requests to chat completions and chat chunks to events.

The endpoint is stateless: every response has ``"store": false``, and fields that need stored state are rejected.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

from paceline.router.http.completions import CompletionBuilder
from paceline.router.http.fields import NeutralValues, drop_neutral_fields
from paceline.router.http.requests import ParsedRequest, parse_chat
from paceline.router.http.validation import StrictBody, validate
from paceline.router.validation import check_count
from paceline.runtime.http.errors import error_body
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.requests import Event, ToolCall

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
    "prompt_cache_options": (None,),
    "prompt_cache_retention": (None, "in_memory"),
    "truncation": (None, "disabled"),
}
# Fields that have the same name and meaning as in chat completions.
CHAT_PASSTHROUGH = (
    "model", "temperature", "top_p", "top_k", "min_p", "presence_penalty", "frequency_penalty", "repetition_penalty",
    "logit_bias", "seed", "stop", "stop_token_ids", "ignore_eos", "parallel_tool_calls", "structured_outputs",
    "verification_mode", "relaxed_acceptance", "speculation", "service_tier", "skip_special_tokens",
    "include_stop_str_in_output", "mm_processor_kwargs", "priority", "cache_salt", "vllm_xargs", "request_id", "stream",
    "user", "safety_identifier", "prompt_cache_key",
)  # fmt: skip
_INCLUDE_LOGPROBS = "message.output_text.logprobs"
_INCLUDABLE = {_INCLUDE_LOGPROBS, "reasoning.encrypted_content"}  # the latter is a no-op: there are no reasoning items
_TEXT_PARTS = ("input_text", "output_text", "text")  # not a set, because the value looked up may be unhashable


class _StreamOptions(StrictBody):
    include_obfuscation: Literal[False] | None = None


class _Text(StrictBody):
    format: dict[str, Any] | None = None
    verbosity: Literal["medium"] | None = None


class _Reasoning(StrictBody):
    effort: Literal["none"] | None = None
    summary: str | None = None  # ignored: there is no reasoning to summarise
    generate_summary: str | None = None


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


FIELDS = ResponseBody.model_fields.keys() | NEUTRAL.keys() | set(CHAT_PASSTHROUGH)


def parse_response(body: Mapping[str, Any]) -> ParsedRequest:
    """Parse the body as a chat completion request. Errors name the fields that the client sent."""
    rest = drop_neutral_fields(body, NEUTRAL)
    parsed = validate(ResponseBody, {name: value for name, value in rest.items() if name not in CHAT_PASSTHROUGH})
    chat = {name: rest[name] for name in CHAT_PASSTHROUGH if name in rest}
    conversation = _Conversation(parsed.instructions)
    conversation.add_input(parsed.input)
    chat["messages"] = conversation.messages
    chat["max_completion_tokens"] = parsed.max_output_tokens
    chat["response_format"] = _to_response_format(parsed.text.format if parsed.text else None)
    if set(parsed.include or ()) - _INCLUDABLE:
        raise Unsupported("include", got=parsed.include)
    if _INCLUDE_LOGPROBS in (parsed.include or ()):
        chat |= {"logprobs": True, "top_logprobs": parsed.top_logprobs}
    if parsed.tools:
        chat["tools"] = [_to_chat_tool(tool, f"tools.{index}") for index, tool in enumerate(parsed.tools)]
    if parsed.tool_choice is not None:
        chat["tool_choice"] = _to_chat_tool_choice(parsed.tool_choice)
    try:
        return replace(parse_chat(chat), include_usage=True)
    except InvalidRequest as error:
        field = conversation.source_field(error.field)
        if isinstance(error, Unsupported):
            raise Unsupported(field, got=error.got, hint=error.hint) from None
        raise InvalidRequest(field, expected=error.expected, got=error.got, hint=error.hint) from None


class _Conversation:
    """Converts input items to chat messages, and remembers the field from which each message came."""

    def __init__(self, instructions: str | None) -> None:
        self.messages: list[dict[str, Any]] = []
        self._origins: list[str] = []
        if instructions is not None:
            self._add_message("instructions", role="system", content=instructions)

    def add_input(self, value: object) -> None:
        if isinstance(value, str):
            self._add_message("input", role="user", content=value)
            return
        if not isinstance(value, list) or not value:
            raise InvalidRequest("input", expected="a string or a list of items", got=value)
        check_count("messages", len(value))
        for index, item in enumerate(value):
            self._add_item(item, f"input.{index}")

    def source_field(self, field: str) -> str:
        """Translate the path of a chat completion field to the path in the Responses API request."""
        head, _, rest = field.partition(".")
        if head == "messages" and rest:
            number, _, rest = rest.partition(".")
            head = self._origins[int(number)]
            rest = rest if head.startswith("input.") else ""
        name = {"max_completion_tokens": "max_output_tokens", "response_format": "text.format"}.get(head, head)
        return f"{name}.{rest}" if rest else name

    def _add_message(self, origin: str, **message: Any) -> None:
        self.messages.append(message)
        self._origins.append(origin)

    def _add_item(self, item: object, field: str) -> None:
        """Add an input item, which may be an output item of an earlier response."""
        if not isinstance(item, dict):
            raise InvalidRequest(field, expected="an input item", got=item)
        kind = item.get("type") or "message"
        if kind == "message":
            self._add_message(
                field, role=item.get("role"), content=_to_chat_content(item.get("content"), f"{field}.content")
            )
        elif kind == "function_call":
            function = {"name": item.get("name"), "arguments": item.get("arguments")}
            call = {"id": item.get("call_id"), "type": "function", "function": function}
            if not self.messages or self.messages[-1]["role"] != "assistant":
                self._add_message(field, role="assistant", content=None)
            self.messages[-1].setdefault("tool_calls", []).append(call)
        elif kind == "function_call_output":
            output = _to_chat_content(item.get("output"), f"{field}.output")
            self._add_message(field, role="tool", tool_call_id=item.get("call_id"), content=output)
        else:
            raise Unsupported(f"{field}.type", got=kind, hint="use message, function_call or function_call_output")


def _to_chat_content(value: object, field: str) -> object:
    if not isinstance(value, list):
        return value
    return [_to_chat_part(part, f"{field}.{index}") for index, part in enumerate(value)]


def _to_chat_part(part: object, field: str) -> dict[str, Any]:
    if not isinstance(part, dict):
        raise InvalidRequest(field, expected="a content part", got=part)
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
    return {"type": "function", "function": {name: value for name, value in tool.items() if name != "type"}}


def _to_chat_tool_choice(choice: object) -> object:
    if isinstance(choice, dict) and choice.get("type") == "function":
        return {"type": "function", "function": {"name": choice.get("name")}}
    return choice


class ResponseBuilder:
    """The ``OutputBuilder`` for ``/v1/responses``. It converts the chunks of ``chat`` to output items and events."""

    named_events = True

    def __init__(self, chat: CompletionBuilder, request_body: Mapping[str, Any]) -> None:
        self._chat = chat
        self._echoed_fields = _echoed_fields(request_body)
        self._events: list[dict[str, Any]] = []  # produced by the latest router event
        self._sequence_number = 0
        self._output: list[dict[str, Any]] = []
        self._calls: dict[int, dict[str, Any]] = {}  # function call items, by the chat's tool call index
        self._text: list[str] = []
        self._logprobs: list[Mapping[str, Any]] = []
        self._response: dict[str, Any] = {}

    @property
    def finished(self) -> bool:
        return self._chat.finished

    def add_event(self, index: int, event: Event) -> None:
        self._chat.add_event(index, event)
        self._events = []
        for chunk in self._chat.chunks(index, event):
            self._handle_chunk(chunk)

    def tool_calls(self, index: int) -> tuple[str, Sequence[ToolCall]]:
        return self._chat.tool_calls(index)

    def body(self) -> dict[str, Any]:
        return self._response

    def chunks(self, index: int, event: Event) -> Sequence[Mapping[str, Any]]:
        return self._events

    def error_chunk(self, error: Exception) -> dict[str, Any]:
        details = error_body(error)["error"]
        event = {"type": "error", "sequence_number": self._sequence_number}
        return event | {name: details[name] for name in ("code", "message", "param")}

    def _handle_chunk(self, chunk: Mapping[str, Any]) -> None:
        if not self._response:
            self._start_response(chunk)
        for choice in chunk["choices"]:
            delta = choice["delta"]
            logprobs = (choice.get("logprobs") or {}).get("content") or ()
            if delta.get("content") or logprobs:  # a token that ends mid-character has no text yet
                self._add_text(delta.get("content") or "", logprobs)
            for call in delta.get("tool_calls") or ():
                self._add_call_delta(call)
            if choice["finish_reason"] is not None:
                self._finish_items(choice["finish_reason"])
        if chunk.get("usage") is not None:
            self._finish_response(chunk)

    def _start_response(self, chunk: Mapping[str, Any]) -> None:
        self._response = self._echoed_fields | {
            "id": chunk["id"].replace("chatcmpl-", "resp_", 1),
            "object": "response",
            "created_at": chunk["created"],
            "model": chunk["model"],
            "status": "in_progress",
            "output": [],
            "usage": None,
            "error": None,
            "incomplete_details": None,
        }
        for kind in ("created", "in_progress"):
            self._emit(f"response.{kind}", response=dict(self._response))

    def _add_text(self, text: str, logprobs: Iterable[Mapping[str, Any]]) -> None:
        if not self._text:
            self._open_message()
        self._text.append(text)
        self._logprobs += logprobs
        self._emit("response.output_text.delta", **self._text_location, delta=text, logprobs=list(logprobs))

    @property
    def _text_location(self) -> dict[str, Any]:
        """The fields that locate the output text in an event. There is one message, with one content part."""
        output_index = next(index for index, item in enumerate(self._output) if item["type"] == "message")
        return {"item_id": self._output[output_index]["id"], "output_index": output_index, "content_index": 0}

    def _open_message(self) -> None:
        item = {"type": "message", "role": "assistant", "status": "in_progress", "content": []}
        self._add_item("msg", item)
        self._emit("response.content_part.added", **self._text_location, part=_text_part("", ()))

    def _add_call_delta(self, delta: Mapping[str, Any]) -> None:
        """A chat stream sends a call's id and name first, then its arguments in fragments."""
        function = delta.get("function") or {}
        item = self._calls.get(delta["index"])
        if item is None:
            item = {"type": "function_call", "status": "in_progress", "call_id": delta.get("id"), "arguments": ""}
            item = self._calls[delta["index"]] = self._add_item("fc", item | {"name": function.get("name")})
        if function.get("arguments"):
            item["arguments"] += function["arguments"]
            location = {"item_id": item["id"], "output_index": self._output.index(item)}
            self._emit("response.function_call_arguments.delta", **location, delta=function["arguments"])

    def _add_item(self, prefix: str, item: dict[str, Any]) -> dict[str, Any]:
        item["id"] = f"{prefix}_{self._response['id'].removeprefix('resp_')}_{len(self._output)}"
        self._output.append(item)
        self._emit("response.output_item.added", output_index=len(self._output) - 1, item=dict(item))
        return item

    def _finish_items(self, finish_reason: str) -> None:
        if not self._output:
            self._open_message()
        status = "incomplete" if finish_reason == "length" else "completed"
        for index, item in enumerate(self._output):
            if item["type"] == "message":
                location = self._text_location
                text = "".join(self._text)
                part = _text_part(text, self._logprobs)
                self._emit("response.output_text.done", **location, text=text, logprobs=self._logprobs)
                self._emit("response.content_part.done", **location, part=part)
                item["content"] = [part]
            else:
                location = {"item_id": item["id"], "output_index": index, "name": item["name"]}
                self._emit("response.function_call_arguments.done", **location, arguments=item["arguments"])
            item["status"] = status
            self._emit("response.output_item.done", output_index=index, item=item)
        details = {"reason": "max_output_tokens"} if finish_reason == "length" else None
        self._response |= {"status": status, "incomplete_details": details, "output": self._output}

    def _finish_response(self, chunk: Mapping[str, Any]) -> None:
        usage = chunk["usage"]
        self._response["usage"] = {
            "input_tokens": usage["prompt_tokens"],
            "input_tokens_details": usage["prompt_tokens_details"] | {"cache_write_tokens": 0},
            "output_tokens": usage["completion_tokens"],
            "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": usage["total_tokens"],
        }
        self._response |= {name: chunk[name] for name in ("metrics", "paceline")}
        self._emit(f"response.{self._response['status']}", response=self._response)

    def _emit(self, kind: str, **data: Any) -> None:
        self._events.append({"type": kind, "sequence_number": self._sequence_number, **data})
        self._sequence_number += 1


def _echoed_fields(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request fields that a response repeats."""
    names = ("instructions", "max_output_tokens", "temperature", "top_p", "top_logprobs", "reasoning", "user")
    return {name: body.get(name) for name in names} | {
        "background": False,
        "metadata": body.get("metadata") or {},
        "parallel_tool_calls": body.get("parallel_tool_calls") is not False,
        "previous_response_id": None,
        "service_tier": "default",
        "store": False,
        "text": body.get("text") or {"format": {"type": "text"}},
        "tool_choice": body.get("tool_choice") or "auto",
        "tools": body.get("tools") or [],
        "truncation": "disabled",
    }


def _text_part(text: str, logprobs: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    return {"type": "output_text", "text": text, "annotations": [], "logprobs": list(logprobs)}
