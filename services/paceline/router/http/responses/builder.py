"""Builds Responses API objects and events from the chunks of a chat completion."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

from paceline.common.runtime.http.errors import error_body
from paceline.common.types.errors import CONTEXT_LENGTH_EXCEEDED, InvalidRequest
from paceline.common.types.requests import Chunk, Completed, StreamEvent
from paceline.common.types.response_ids import CHAT_PREFIX, CONTINUATION_SUFFIX, RESPONSE_PREFIX
from paceline.router.http.completions import CompletionBuilder
from paceline.router.http.requests import ParsedRequest
from paceline.router.http.text_event import NUMBER, TEXT, TextEvent

Keep = Callable[[Mapping[str, Any]], Awaitable[bool]]  # stores a response, or adds a warning and returns False

# Clients decide by these codes whether to retry, wait or shorten the history.
_FAILURE_CODES = (CONTEXT_LENGTH_EXCEEDED, "insufficient_quota", "rate_limit_exceeded")
_CALL_PAYLOADS = {"function_call": "arguments", "custom_tool_call": "input"}  # the field of each type of item


class ResponseBuilder:
    """The ``OutputBuilder`` for ``/v1/responses``. It converts the chunks of ``chat`` to output items and events."""

    named_events = True

    def __init__(
        self,
        chat: CompletionBuilder,
        request: ParsedRequest,
        request_body: Mapping[str, Any],
        keep: Keep | None = None,
    ) -> None:
        self._chat = chat
        self._item_suffix = CONTINUATION_SUFFIX if request.prompt_options.chat_ending == "continued" else ""
        self._keep = keep
        self._warnings = request.warnings
        self._namespaced_tools = request.namespaced_tools
        self._echoed_fields = _echoed_fields(request_body) | {"store": keep is not None}
        self._events: list[dict[str, Any]] = []  # produced by the latest router event
        self._sequence_number = 0
        self._output: list[dict[str, Any]] = []
        self._calls: dict[int, dict[str, Any]] = {}  # call items, by the chat's tool call index
        self._text: list[str] = []
        self._logprobs: list[Mapping[str, Any]] = []
        self._unsent_logprobs: list[Mapping[str, Any]] = []  # of the tokens before the first text
        self._reasoning: list[str] = []  # not empty while the reasoning item, which is the first, is open
        self._text_events: dict[bool, TextEvent] = {}  # by whether they are for reasoning
        self._call_truncated = False
        self._response: dict[str, Any] = {}

    @property
    def finished(self) -> bool:
        return self._chat.finished

    def add_event(self, index: int, event: StreamEvent) -> None:
        self._chat.add_event(index, event)
        self._events = []
        self._call_truncated = isinstance(event, Completed) and event.call_truncated
        for chunk in self._chat.chunks(index, event):
            self._handle_chunk(chunk)

    def add_text(self, index: int, output: Chunk) -> bytes | None:
        text, is_reasoning = output.sole_text()
        fragments = self._reasoning if is_reasoning else self._text
        is_open = fragments and is_reasoning == bool(self._reasoning)
        if not (text and is_open and self._chat.record_text(index, output)):
            return None
        fragments.append(text)
        event = self._text_events.get(is_reasoning)
        if event is None:
            event = self._text_events[is_reasoning] = self._text_event(is_reasoning)
        self._sequence_number += 1
        return event.frame(text, self._sequence_number - 1)

    def _text_event(self, is_reasoning: bool) -> TextEvent:
        if is_reasoning:
            kind = "response.reasoning_text.delta"
            data = self._location(0) | {"delta": TEXT}
        else:
            kind = "response.output_text.delta"
            data = self._text_location | {"delta": TEXT, "logprobs": []}
        return TextEvent({"type": kind, "sequence_number": NUMBER, **data})

    async def store(self) -> None:
        """Store the response, once. A client that stops a stream refers to the items that it got, too."""
        if self._keep is None or not self._output:
            return
        keep, self._keep = self._keep, None
        if not self.finished:
            usable = [item for item in self._output if item["type"] not in _CALL_PAYLOADS]
            await keep(self._response | {"status": "incomplete", "output": list(map(self._snapshot, usable))})
        elif not await keep(self._response):
            self._response["store"] = False
            self._response["paceline"] |= self._warnings.to_json()

    def body(self) -> dict[str, Any]:
        return self._response

    def chunks(self, index: int, event: StreamEvent) -> Sequence[Mapping[str, Any]]:
        return self._events

    def keep_alive_chunks(self, request_id: str, model: str) -> list[dict[str, Any]]:
        self._events = []
        if self._response:
            # Some SDKs replace the response that they have accumulated with this one.
            output = list(map(self._snapshot, self._output))
            self._emit("response.in_progress", response=self._response | {"output": output})
        else:
            self._start_response(self._chat.keep_alive_chunks(request_id, model)[0])
        return self._events

    def _snapshot(self, item: Mapping[str, Any]) -> dict[str, Any]:
        if item["type"] == "message":
            return {**item, "content": [_text_part("".join(self._text), self._logprobs)]}
        if item["type"] == "reasoning" and self._reasoning:
            return {**item, "content": [_reasoning_part(self._reasoning)]}
        return dict(item)

    def error_chunks(self, error: Exception) -> list[dict[str, Any]]:
        details = error_body(error)["error"]
        self._events = []
        if self._response:
            general_code = "invalid_prompt" if isinstance(error, InvalidRequest) else "server_error"
            code = details["code"] if details["code"] in _FAILURE_CODES else general_code
            failure = {"status": "failed", "error": {"code": code, "message": details["message"]}}
            self._emit("response.failed", response=self._response | failure)
        # The API's schema is flat, but OpenAI's SDK raises only for the nested form.
        self._emit("error", **{name: details[name] for name in ("code", "message", "param")}, error=details)
        return self._events

    def _handle_chunk(self, chunk: Mapping[str, Any]) -> None:
        if not self._response:
            self._start_response(chunk)
        self._response["model"] = chunk["model"]  # a fallback may answer after a keep-alive
        for choice in chunk["choices"]:
            delta = choice["delta"]
            self._unsent_logprobs += (choice.get("logprobs") or {}).get("content") or ()
            if delta.get("reasoning"):
                self._add_reasoning(delta["reasoning"])
            elif delta.get("content") or delta.get("tool_calls"):
                self._close_reasoning("completed")
            if delta.get("content") or (self._text and self._unsent_logprobs):  # a token may end mid-character
                self._add_content(delta.get("content") or "")
            for call in delta.get("tool_calls") or ():
                self._add_call_delta(call)
            if choice["finish_reason"] is not None:
                self._finish_items(choice["finish_reason"])
        if chunk.get("usage") is not None:
            self._finish_response(chunk)

    def _start_response(self, chunk: Mapping[str, Any]) -> None:
        self._response = self._echoed_fields | {
            "id": chunk["id"].replace(CHAT_PREFIX, RESPONSE_PREFIX, 1),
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

    def _add_reasoning(self, text: str) -> None:
        if not self._reasoning:
            self._add_item("rs", {"type": "reasoning", "status": "in_progress", "summary": [], "content": []})
            self._emit("response.content_part.added", **self._location(0), part=_reasoning_part(()))
        self._reasoning.append(text)
        self._emit("response.reasoning_text.delta", **self._location(0), delta=text)

    def _close_reasoning(self, status: str) -> None:
        if self._reasoning:
            part = _reasoning_part(self._reasoning)
            self._reasoning = []
            self._emit("response.reasoning_text.done", **self._location(0), text=part["text"])
            self._emit("response.content_part.done", **self._location(0), part=part)
            self._output[0] |= {"status": status, "content": [part]}
            self._emit("response.output_item.done", output_index=0, item=self._output[0])

    def _add_content(self, text: str) -> None:
        if not self._text:
            self._open_message()
        self._text.append(text)
        logprobs, self._unsent_logprobs = self._unsent_logprobs, []
        self._logprobs += logprobs
        self._emit("response.output_text.delta", **self._text_location, delta=text, logprobs=logprobs)

    def _location(self, output_index: int) -> dict[str, Any]:
        """Return the fields that locate an item's one content part in an event."""
        return {"item_id": self._output[output_index]["id"], "output_index": output_index, "content_index": 0}

    @property
    def _text_location(self) -> dict[str, Any]:
        return self._location(next(index for index, item in enumerate(self._output) if item["type"] == "message"))

    def _open_message(self) -> None:
        item = {"type": "message", "role": "assistant", "status": "in_progress", "content": []}
        self._add_item("msg", item)
        self._emit("response.content_part.added", **self._text_location, part=_text_part("", ()))

    def _add_call_delta(self, delta: Mapping[str, Any]) -> None:
        """A chat stream sends a call's id and name first, then its arguments in fragments."""
        is_custom = "custom" in delta
        call = delta["custom" if is_custom else "function"]
        kind = "custom_tool_call" if is_custom else "function_call"
        payload = _CALL_PAYLOADS[kind]
        item = self._calls.get(delta["index"])
        if item is None:
            item = {"type": kind, "status": "in_progress", "call_id": delta["id"], payload: "", "name": call["name"]}
            if call["name"] in self._namespaced_tools:
                item["namespace"], item["name"] = self._namespaced_tools[call["name"]]
            self._calls[delta["index"]] = self._add_item("ctc" if is_custom else "fc", item)
        if call[payload]:
            item[payload] += call[payload]
            location = {"item_id": item["id"], "output_index": self._output.index(item)}
            self._emit(f"response.{kind}_{payload}.delta", **location, delta=call[payload])

    def _add_item(self, prefix: str, item: dict[str, Any]) -> dict[str, Any]:
        stem = self._response["id"].removeprefix(RESPONSE_PREFIX)
        item["id"] = f"{prefix}_{stem}_{len(self._output)}{self._item_suffix}"
        self._output.append(item)
        self._emit("response.output_item.added", output_index=len(self._output) - 1, item=dict(item))
        return item

    def _finish_items(self, finish_reason: str) -> None:
        status = "incomplete" if finish_reason == "length" or self._call_truncated else "completed"
        self._close_reasoning(status)
        if not self._output:
            self._open_message()
        for index, item in enumerate(self._output):
            if item["type"] == "message":
                location, text = self._location(index), "".join(self._text)
                part = _text_part(text, self._logprobs + self._unsent_logprobs)
                self._emit("response.output_text.done", **location, text=text, logprobs=part["logprobs"])
                self._emit("response.content_part.done", **location, part=part)
                item |= {"content": [part], "status": status}
            elif item["type"] == "reasoning":
                continue
            elif self._call_truncated and item is self._output[-1]:
                item["status"] = "incomplete"
            else:
                location = {"item_id": item["id"], "output_index": index, "name": item["name"]}
                payload = _CALL_PAYLOADS[item["type"]]
                self._emit(f"response.{item['type']}_{payload}.done", **location, **{payload: item[payload]})
                item["status"] = "completed"
            self._emit("response.output_item.done", output_index=index, item=item)
        details = {"reason": "max_output_tokens"} if finish_reason == "length" else None
        self._response |= {"status": status, "incomplete_details": details, "output": self._output}

    def _finish_response(self, chunk: Mapping[str, Any]) -> None:
        usage = chunk["usage"]
        self._response["usage"] = {
            "input_tokens": usage["prompt_tokens"],
            "input_tokens_details": usage["prompt_tokens_details"] | {"cache_write_tokens": 0},
            "output_tokens": usage["completion_tokens"],
            "output_tokens_details": usage["completion_tokens_details"],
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
        "previous_response_id": body.get("previous_response_id"),
        "service_tier": "default",
        "text": body.get("text") or {"format": {"type": "text"}},
        "tool_choice": body.get("tool_choice") or "auto",
        "tools": body.get("tools") or [],
        "truncation": "disabled",
    }


def _reasoning_part(fragments: Iterable[str]) -> dict[str, Any]:
    return {"type": "reasoning_text", "text": "".join(fragments)}


def _text_part(text: str, logprobs: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    return {"type": "output_text", "text": text, "annotations": [], "logprobs": list(logprobs)}
