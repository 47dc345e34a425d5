"""OpenAI's responses API, told as chats: a body becomes that of a chat, and a chat's chunks become events.

Nothing is stored: every answer says so, and what would need it is refused by name. Function tools are those of chats.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

from pydantic import Field

from paceline.router.http.answers import CompletionReply
from paceline.router.http.closed import ClosedBody, validate
from paceline.router.http.fields import without_neutral
from paceline.router.http.requests import Wanted, parse_chat
from paceline.router.limits import require_few
from paceline.runtime.http.errors import error_body
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.requests import Event, ToolCall

# Field -> the values that ask for nothing.
NEUTRAL: dict[str, Sequence[object]] = {
    "access_programs": (None,),
    "background": (None, False),
    "background_options": (None,),
    "context_management": (None, []),
    "conversation": (None,),
    "enable_response_messages": (None, False),
    "image": (None,),
    "max_tool_calls": (None,),  # of tools that the server calls
    "moderation": (None,),
    "previous_input_messages": (None, []),
    "previous_response": (None,),
    "previous_response_id": (None,),
    "prompt": (None,),
    "prompt_cache_options": (None,),
    "prompt_cache_retention": (None, "in_memory"),
    "truncation": (None, "disabled"),
}
AS_CHATS = (
    "model", "temperature", "top_p", "top_k", "min_p", "presence_penalty", "frequency_penalty", "repetition_penalty",
    "logit_bias", "seed", "stop", "stop_token_ids", "ignore_eos", "parallel_tool_calls", "structured_outputs",
    "verification_mode", "relaxed_acceptance", "speculation", "service_tier", "skip_special_tokens",
    "include_stop_str_in_output", "mm_processor_kwargs", "priority", "cache_salt", "vllm_xargs", "request_id", "stream",
    "user", "safety_identifier", "prompt_cache_key",
)  # fmt: skip
"""Fields that mean what they mean in a chat."""
_LOGPROBS = "message.output_text.logprobs"
_INCLUDABLE = {_LOGPROBS, "reasoning.encrypted_content"}  # the latter of reasoning that is kept apart: there is none
_TEXT_PARTS = ("input_text", "output_text", "text")  # no set: what is looked for may be a list


class _StreamOptions(ClosedBody):
    include_obfuscation: Literal[False] | None = None


class _Text(ClosedBody):
    format: dict[str, Any] | None = None
    verbosity: Literal["medium"] | None = None


class _Reasoning(ClosedBody):
    effort: Literal["none"] | None = None
    summary: str | None = None  # of none
    generate_summary: str | None = None


class ResponseBody(ClosedBody):
    """What is not a chat's field by the same name."""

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
    store: bool | None = None  # nothing is, whatever it says: the answer tells
    metadata: dict[str, Any] | None = Field(default=None)


FIELDS = ResponseBody.model_fields.keys() | NEUTRAL.keys() | set(AS_CHATS)


# Bodies ---------------------------------------------------------------------------------------------------------------


def parse_response(body: Mapping[str, Any]) -> Wanted:
    """The body of ``/v1/responses``. Raises InvalidRequest naming the field."""
    rest = without_neutral(body, NEUTRAL)
    parsed = validate(ResponseBody, {name: value for name, value in rest.items() if name not in AS_CHATS})
    chat = {name: rest[name] for name in AS_CHATS if name in rest}
    conversation = _Conversation(parsed.instructions)
    conversation.read(parsed.input)
    chat["messages"] = conversation.messages
    chat["max_completion_tokens"] = parsed.max_output_tokens
    chat["response_format"] = _format(parsed.text.format if parsed.text else None)
    if set(parsed.include or ()) - _INCLUDABLE:
        raise Unsupported("include", got=parsed.include)
    if _LOGPROBS in (parsed.include or ()):
        chat |= {"logprobs": True, "top_logprobs": parsed.top_logprobs}
    if parsed.tools:
        chat["tools"] = [_tool(tool, f"tools.{index}") for index, tool in enumerate(parsed.tools)]
    if parsed.tool_choice is not None:
        chat["tool_choice"] = _tool_choice(parsed.tool_choice)
    try:
        return replace(parse_chat(chat), include_usage=True)
    except InvalidRequest as error:
        field = conversation.origin(error.field)
        if isinstance(error, Unsupported):
            raise Unsupported(field, got=error.got, hint=error.hint) from None
        raise InvalidRequest(field, expected=error.expected, got=error.got, hint=error.hint) from None


class _Conversation:
    """Items of input as a chat's messages, and where each came from."""

    def __init__(self, instructions: str | None) -> None:
        self.messages: list[dict[str, Any]] = []
        self._origins: list[str] = []
        if instructions is not None:
            self._say("instructions", role="system", content=instructions)

    def read(self, value: object) -> None:
        """Take the input. Raises InvalidRequest naming the item."""
        if isinstance(value, str):
            self._say("input", role="user", content=value)
            return
        if not isinstance(value, list) or not value:
            raise InvalidRequest("input", expected="a string or a list of items", got=value)
        require_few("messages", len(value))
        for index, item in enumerate(value):
            self._item(item, f"input.{index}")

    def origin(self, field: str) -> str:
        """A chat's field as this API calls it."""
        head, _, rest = field.partition(".")
        if head == "messages" and rest:
            number, _, rest = rest.partition(".")
            head = self._origins[int(number)]
            rest = rest if head.startswith("input.") else ""
        name = {"max_completion_tokens": "max_output_tokens", "response_format": "text.format"}.get(head, head)
        return f"{name}.{rest}" if rest else name

    def _say(self, origin: str, **message: Any) -> None:
        self.messages.append(message)
        self._origins.append(origin)

    def _item(self, item: object, field: str) -> None:
        """An item as an answer told it, or as a client wrote it."""
        if not isinstance(item, dict):
            raise InvalidRequest(field, expected="an item", got=item)
        kind = item.get("type") or "message"
        if kind == "message":
            self._say(field, role=item.get("role"), content=_content(item.get("content"), f"{field}.content"))
        elif kind == "function_call":
            function = {"name": item.get("name"), "arguments": item.get("arguments")}
            call = {"id": item.get("call_id"), "type": "function", "function": function}
            if not self.messages or self.messages[-1]["role"] != "assistant":
                self._say(field, role="assistant", content=None)
            self.messages[-1].setdefault("tool_calls", []).append(call)
        elif kind == "function_call_output":
            output = _content(item.get("output"), f"{field}.output")
            self._say(field, role="tool", tool_call_id=item.get("call_id"), content=output)
        else:
            raise Unsupported(f"{field}.type", got=kind, hint="use messages, function calls and their outputs")


def _content(value: object, field: str) -> object:
    if not isinstance(value, list):
        return value
    return [_part(part, f"{field}.{index}") for index, part in enumerate(value)]


def _part(part: object, field: str) -> dict[str, Any]:
    if not isinstance(part, dict):
        raise InvalidRequest(field, expected="a content part", got=part)
    if part.get("type") not in _TEXT_PARTS:
        raise Unsupported(f"{field}.type", got=part.get("type"), hint="use text")
    return {"type": "text", "text": part.get("text")}


def _format(value: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """A schema's description lies beside its type here, and one level below it in chats."""
    if value is None or value.get("type") != "json_schema":
        return None if value is None else dict(value)
    described = {name: each for name, each in value.items() if name != "type" and each is not None}
    return {"type": "json_schema", "json_schema": described}


def _tool(tool: Mapping[str, Any], field: str) -> dict[str, Any]:
    if tool.get("type") != "function":
        raise Unsupported(
            f"{field}.type", got=tool.get("type"), hint="no tool runs here; declare functions of your own"
        )
    return {"type": "function", "function": {name: value for name, value in tool.items() if name != "type"}}


def _tool_choice(choice: object) -> object:
    if isinstance(choice, dict) and choice.get("type") == "function":
        return {"type": "function", "function": {"name": choice.get("name")}}
    return choice


# Answers --------------------------------------------------------------------------------------------------------------


class Response:
    """A chat's answer as a response: items of output, and an event for each thing that becomes of them.

    Args:
        answer: the chat's.
        body: the request's, parts of which are repeated in the answer.
    """

    names_events = True

    def __init__(self, answer: CompletionReply, body: Mapping[str, Any]) -> None:
        self._answer, self._asked = answer, _repeated(body)
        self._events: list[dict[str, Any]] = []
        self._count = 0  # of events
        self._output: list[dict[str, Any]] = []
        self._calls: dict[int, dict[str, Any]] = {}  # by the chat's index
        self._text: list[str] = []
        self._logprobs: list[Mapping[str, Any]] = []
        self._response: dict[str, Any] = {}

    @property
    def complete(self) -> bool:
        """Whether the answer is."""
        return self._answer.complete

    def take(self, index: int, event: Event) -> None:
        """Take an event of the answer."""
        self._answer.take(index, event)
        self._events = []
        for chunk in self._answer.chunks(index, event):
            self._follow(chunk)

    def calls(self, index: int) -> tuple[str, Sequence[ToolCall]]:
        """A choice's session, and the calls of tools in it."""
        return self._answer.calls(index)

    def whole(self) -> dict[str, Any]:
        """The response."""
        return self._response

    def chunks(self, index: int, event: Event) -> Sequence[Mapping[str, Any]]:
        """The events that came of the one taken last."""
        return self._events

    def failure(self, error: Exception) -> dict[str, Any]:
        """The event of an error."""
        told = error_body(error)["error"]
        numbered = {"type": "error", "sequence_number": self._count}
        return numbered | {name: told[name] for name in ("code", "message", "param")}

    def _follow(self, chunk: Mapping[str, Any]) -> None:
        if not self._response:
            self._begin(chunk)
        for choice in chunk["choices"]:
            delta = choice["delta"]
            scored = (choice.get("logprobs") or {}).get("content") or ()
            if delta.get("content") or scored:  # a token that ends within a character has no text yet
                self._write(delta.get("content") or "", scored)
            for call in delta.get("tool_calls") or ():
                self._call(call)
            if choice["finish_reason"] is not None:
                self._close(choice["finish_reason"])
        if chunk.get("usage") is not None:
            self._end(chunk)

    def _begin(self, chunk: Mapping[str, Any]) -> None:
        self._response = self._asked | {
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
            self._tell(f"response.{kind}", response=dict(self._response))

    def _write(self, text: str, logprobs: Iterable[Mapping[str, Any]]) -> None:
        if not self._text:
            self._open_message()
        self._text.append(text)
        self._logprobs += logprobs
        self._tell("response.output_text.delta", **self._place, delta=text, logprobs=list(logprobs))

    @property
    def _place(self) -> dict[str, Any]:
        """Of the text that is being written; messages have one part."""
        place = next(index for index, item in enumerate(self._output) if item["type"] == "message")
        return {"item_id": self._output[place]["id"], "output_index": place, "content_index": 0}

    def _open_message(self) -> None:
        item = {"type": "message", "role": "assistant", "status": "in_progress", "content": []}
        self._add_item("msg", item)
        self._tell("response.content_part.added", **self._place, part=_text_part("", ()))

    def _call(self, delta: Mapping[str, Any]) -> None:
        """A chat tells a call's id and name first, and then its arguments piece by piece."""
        function = delta.get("function") or {}
        item = self._calls.get(delta["index"])
        if item is None:
            item = {"type": "function_call", "status": "in_progress", "call_id": delta.get("id"), "arguments": ""}
            item = self._calls[delta["index"]] = self._add_item("fc", item | {"name": function.get("name")})
        if function.get("arguments"):
            item["arguments"] += function["arguments"]
            place = {"item_id": item["id"], "output_index": self._output.index(item)}
            self._tell("response.function_call_arguments.delta", **place, delta=function["arguments"])

    def _add_item(self, prefix: str, item: dict[str, Any]) -> dict[str, Any]:
        item["id"] = f"{prefix}_{self._response['id'].removeprefix('resp_')}_{len(self._output)}"
        self._output.append(item)
        self._tell("response.output_item.added", output_index=len(self._output) - 1, item=dict(item))
        return item

    def _close(self, reason: str) -> None:
        """End all items."""
        if not self._output:
            self._open_message()
        cut = reason == "length"
        for index, item in enumerate(self._output):
            if item["type"] == "message":
                place, text = self._place, "".join(self._text)
                part = _text_part(text, self._logprobs)
                self._tell("response.output_text.done", **place, text=text, logprobs=self._logprobs)
                self._tell("response.content_part.done", **place, part=part)
                item["content"] = [part]
            else:
                place = {"item_id": item["id"], "output_index": index, "name": item["name"]}
                self._tell("response.function_call_arguments.done", **place, arguments=item["arguments"])
            item["status"] = "incomplete" if cut else "completed"
            self._tell("response.output_item.done", output_index=index, item=item)
        status = "incomplete" if cut else "completed"
        details = {"reason": "max_output_tokens"} if cut else None
        self._response |= {"status": status, "incomplete_details": details, "output": self._output}

    def _end(self, chunk: Mapping[str, Any]) -> None:
        usage = chunk["usage"]
        self._response["usage"] = {
            "input_tokens": usage["prompt_tokens"],
            "input_tokens_details": usage["prompt_tokens_details"] | {"cache_write_tokens": 0},
            "output_tokens": usage["completion_tokens"],
            "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": usage["total_tokens"],
        }
        self._response |= {name: chunk[name] for name in ("metrics", "paceline")}
        self._tell(f"response.{self._response['status']}", response=self._response)

    def _tell(self, kind: str, **data: Any) -> None:
        self._events.append({"type": kind, "sequence_number": self._count, **data})
        self._count += 1


def _repeated(body: Mapping[str, Any]) -> dict[str, Any]:
    """What an answer says of its request."""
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
