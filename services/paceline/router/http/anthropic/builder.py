"""Builds the messages, stream events and errors of Anthropic's Messages API."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from starlette.responses import Response

from paceline.common.runtime.http.errors import Json, dump, error_body, error_headers, http_status
from paceline.common.runtime.strict_json import parse_json
from paceline.common.types.chat import ParsedCall, ParsedReasoning, ParsedText
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import Finish, FinishReason
from paceline.common.types.requests import Chunk, Completed, Started, StreamEvent, ToolCall
from paceline.common.types.response_ids import MESSAGE_PREFIX
from paceline.router.headers import REQUEST_ID_HEADER
from paceline.router.http.anthropic.signatures import sign
from paceline.router.http.requests import ParsedRequest
from paceline.router.http.text_event import NUMBER, TEXT, TextEvent
from paceline.router.validation import UNKNOWN_PARAMETER

_ERROR_TYPES = {
    400: "invalid_request_error",
    401: "authentication_error",
    404: "not_found_error",
    409: "invalid_request_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
    504: "timeout_error",
}
_TEXT_EVENTS = {
    kind: TextEvent({"type": "content_block_delta", "index": NUMBER, "delta": {"type": f"{kind}_delta", kind: TEXT}})
    for kind in ("text", "thinking")
}


def anthropic_error_body(error: Exception) -> dict[str, Any]:
    kind = _ERROR_TYPES.get(http_status(error), "api_error")
    message = error_body(error)["error"]["message"]
    if isinstance(error, InvalidRequest) and error.code == UNKNOWN_PARAMETER:
        # Clients recognise Anthropic's wording, and then retry without the field.
        message = "; ".join(filter(None, (f"{error.field}: Extra inputs are not permitted", error.hint)))
    return {"type": "error", "error": {"type": kind, "message": message}}


def anthropic_error_response(error: Exception, headers: Mapping[str, str]) -> Response:
    body = anthropic_error_body(error) | {"request_id": headers.get(REQUEST_ID_HEADER)}
    return Json(body, status_code=http_status(error), headers=error_headers(error) | dict(headers))


def _without_output(completed: Completed) -> Completed:
    return replace(completed, finish=Finish(FinishReason.LENGTH), calls=(), completion_tokens=0, reasoning_tokens=0)


class MessageBuilder:
    """The ``OutputBuilder`` for ``/v1/messages``.

    A ``tool_use`` block cannot be marked incomplete, so calls are sent whole at the end, and a truncated one never.
    As in Anthropic's API, a tool waives that with ``eager_input_streaming``.
    """

    named_events = True

    def __init__(self, request: ParsedRequest, body: Mapping[str, Any]) -> None:
        self._id_prefix = MESSAGE_PREFIX + request.id_nonce
        self._warnings = request.warnings
        self._discards_output = request.discards_output
        self._omits_thinking = (body.get("thinking") or {}).get("display") == "omitted"
        streamed_tools = (body.get("stream") and body.get("tools")) or ()
        self._eager_tools = {str(tool.get("name")) for tool in streamed_tools if tool.get("eager_input_streaming")}
        self._num_eager_calls = 0  # always the first ones, which keeps the order
        self.finished = False
        self._started: Started | None = None
        self._message: dict[str, Any] = {}
        self._blocks: list[dict[str, Any]] = []  # the closed ones
        self._open_kind = ""  # the type of the open block, if any
        self._fragments: list[str] = []  # of the open block
        self._events: list[dict[str, Any]] = []  # produced by the latest router event

    def add_event(self, index: int, event: StreamEvent) -> None:
        self._events = []
        if isinstance(event, Started):  # repeated when a request moves to another numerics class
            self._started = event
            return
        if not self._message:  # clients read the cached tokens from `message_start`, and the first round reports them
            self._start(event.rounds[0].verdict.cached if isinstance(event, Chunk) else event.stats.cached)
        if isinstance(event, Completed):
            self._finish(_without_output(event) if self._discards_output else event)
        elif not self._discards_output:
            self._add_output(event)

    def add_text(self, index: int, output: Chunk) -> bytes | None:
        text, is_reasoning = output.sole_text()
        kind = "thinking" if is_reasoning else "text"
        if not text or kind != self._open_kind or (is_reasoning and self._omits_thinking):
            return None
        self._fragments.append(text)
        return _TEXT_EVENTS[kind].frame(text, len(self._blocks))

    def body(self) -> dict[str, Any]:
        return self._message

    def chunks(self, index: int, event: StreamEvent) -> Sequence[Mapping[str, Any]]:
        return self._events

    def keep_alive_chunks(self, request_id: str, model: str) -> list[dict[str, Any]]:
        return [{"type": "ping"}]

    def error_chunks(self, error: Exception) -> list[dict[str, Any]]:
        return [anthropic_error_body(error)]

    def _start(self, num_cached: int) -> None:
        started = self._started
        assert started is not None, "output came before Started"
        self._message = {
            "id": self._id_prefix + started.request_id,
            "type": "message",
            "role": "assistant",
            "model": started.model,
            "content": [],
            "stop_reason": None,
            "stop_sequence": None,
            "usage": {
                "input_tokens": len(started.prompt_tokens) - num_cached,  # clients add the three
                "cache_read_input_tokens": num_cached,
                "cache_creation_input_tokens": 0,
                "output_tokens": 0,
            },
            **self._warnings.as_extension(),
        }
        self._emit("message_start", message=self._message)

    def _add_output(self, event: Chunk) -> None:
        for delta in event.deltas:
            if isinstance(delta, (ParsedText, ParsedReasoning)):
                self._emit_text("text" if isinstance(delta, ParsedText) else "thinking", delta.text)
            elif isinstance(delta, ParsedCall):
                if delta.name in self._eager_tools and delta.index == self._num_eager_calls:
                    self._start_eager_call(delta)
            elif delta.index < self._num_eager_calls:
                self._emit_for_block("delta", delta={"type": "input_json_delta", "partial_json": delta.text})
        if not self._events:
            self._emit("ping")  # shows progress during a call or omitted thinking

    def _start_eager_call(self, call: ParsedCall) -> None:
        self._close_block()
        self._open_kind = "tool_use"
        self._num_eager_calls += 1
        self._emit_for_block(
            "start", content_block={"type": "tool_use", "id": call.call_id, "name": call.name, "input": {}}
        )

    def _emit_text(self, kind: str, text: str) -> None:
        if kind != self._open_kind:
            self._close_block()
            self._open_kind = kind
            signature = {"signature": ""} if kind == "thinking" else {}
            self._emit_for_block("start", content_block={"type": kind, kind: "", **signature})
        self._fragments.append(text)
        if kind == "text" or not self._omits_thinking:
            self._emit_for_block("delta", delta={"type": f"{kind}_delta", kind: text})

    def _close_block(self) -> None:
        if not (kind := self._open_kind):
            return
        block = {"type": kind, kind: "".join(self._fragments)}
        if kind == "thinking":
            block["signature"] = sign(block[kind], omitted=self._omits_thinking)
            block[kind] = "" if self._omits_thinking else block[kind]
            self._emit_for_block("delta", delta={"type": "signature_delta", "signature": block["signature"]})
        self._emit_for_block("stop")
        self._blocks.append(block)
        self._open_kind = ""
        self._fragments = []

    def _add_call(self, call: ToolCall) -> None:
        try:
            arguments = parse_json(call.arguments.encode(), "arguments")
            dump(arguments)  # 1e999 parses, but cannot be sent
        except InvalidRequest, ValueError:  # ``input`` must be an object, so malformed arguments can only be text
            self._emit_text("text", f"{call.name}({call.arguments})")
            return
        self._close_block()
        block = {"type": "tool_use", "id": call.call_id, "name": call.name}
        self._emit_for_block("start", content_block=block | {"input": {}})
        self._emit_for_block("delta", delta={"type": "input_json_delta", "partial_json": call.arguments})
        self._emit_for_block("stop")
        self._blocks.append(block | {"input": arguments})

    def _finish(self, completed: Completed) -> None:
        for call in completed.calls[self._num_eager_calls :]:
            self._add_call(call)
        self._close_block()
        reason = self._stop_reason(completed)
        stop = {
            "stop_reason": reason,
            "stop_sequence": completed.finish.stop_string if reason == "stop_sequence" else None,
        }
        usage = self._message["usage"] | {
            "output_tokens": completed.completion_tokens,
            "output_tokens_details": {"thinking_tokens": completed.reasoning_tokens},
        }
        self._message = self._message | stop | {"content": self._blocks, "usage": usage}
        self._emit("message_delta", delta=stop, usage=usage)
        self._emit("message_stop")
        self.finished = True

    def _stop_reason(self, completed: Completed) -> str:
        if completed.finish.reason is FinishReason.LENGTH:
            return "model_context_window_exceeded" if completed.context_full else "max_tokens"
        if any(block["type"] == "tool_use" for block in self._blocks) and not completed.call_truncated:
            return "tool_use"
        return "end_turn" if completed.finish.stop_string is None else "stop_sequence"

    def _emit_for_block(self, step: str, **data: Any) -> None:
        self._emit(f"content_block_{step}", index=len(self._blocks), **data)

    def _emit(self, kind: str, **data: Any) -> None:
        self._events.append({"type": kind, **data})
