"""The Responses API, validated against the OpenAI client's types."""

from typing import Any

import openai
import pytest
from openai.types.responses import ResponseStreamEvent
from paceline.common.types import errors
from paceline.common.types.messages import Finish, FinishReason
from paceline.common.types.params import Grammar, GrammarKind
from paceline.common.types.requests import Event
from paceline.router.http.completions import CompletionBuilder
from paceline.router.http.requests import parse_chat
from paceline.router.http.responses.builder import ResponseBuilder
from paceline.router.http.responses.request import parse_response
from pydantic import TypeAdapter

from tests.unit.router.scripted_router import ScriptedRouter
from tests.unit.router.test_http_api import TEXT, client_of

EVENTS: TypeAdapter[Any] = TypeAdapter(ResponseStreamEvent)


async def test_non_streaming_response() -> None:
    router = ScriptedRouter()
    schema: Any = {"type": "json_schema", "name": "a", "schema": {"type": "object"}, "strict": True}
    turns: Any = [
        {"role": "user", "content": [{"type": "input_text", "text": "Hi"}]},
        {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "What?"}]},
        {"role": "user", "content": "Tell"},
    ]
    async with client_of(router) as client:
        response = await client.responses.create(
            model="fake", instructions="Be brief.", max_output_tokens=9, store=True, metadata={"a": "b"},
            text={"format": schema},
            input=turns,
        )  # fmt: skip
    assert (response.output_text, response.status, response.metadata) == (TEXT, "completed", {"a": "b"})
    assert response.model_dump()["store"] is True
    assert response.usage is not None
    assert (response.usage.input_tokens, response.usage.output_tokens) == (3, 9)
    [request] = router.requests
    assert request.messages == (
        ("system", "Be brief."), ("user", ("Hi",)), ("assistant", ("What?",)), ("user", "Tell"),
    )  # fmt: skip
    assert request.sampling.max_tokens == 9
    assert request.sampling.grammar == Grammar(GrammarKind.JSON_SCHEMA, '{"type": "object"}')


async def test_stream_events_match_the_openai_types() -> None:
    async with client_of(ScriptedRouter(finish=Finish(FinishReason.LENGTH))) as client:
        asked: dict[str, Any] = {"include": ["message.output_text.logprobs"], "top_logprobs": 1}
        stream = await client.responses.create(model="fake", input="Hi", stream=True, **asked)
        events = [event async for event in stream]
    kinds = [event.type.removeprefix("response.") for event in events]
    assert kinds == [
        "created", "in_progress", "output_item.added", "content_part.added", *["output_text.delta"] * 4,
        "output_text.done", "content_part.done", "output_item.done", "incomplete",
    ]  # fmt: skip
    for number, event in enumerate(events):
        EVENTS.validate_python(event.model_dump())
        assert event.sequence_number == number
    last: Any = events[-1]
    assert last.response.output_text == TEXT
    assert last.response.incomplete_details.reason == "max_output_tokens"
    assert len(last.response.output[0].content[0].logprobs) == 9


async def test_a_failed_stream_raises_in_the_sdk() -> None:
    async with client_of(ScriptedRouter(fail=errors.Unavailable("the target is gone"))) as client:
        stream = await client.responses.create(model="fake", input="Hi", stream=True)
        while (event := await anext(stream)).type != "response.failed":
            pass
        assert (event.response.status, event.response.error.message) == ("failed", "the target is gone")
        with pytest.raises(openai.APIError, match="the target is gone") as raised:
            await anext(stream)
        assert raised.value.code == "service_unavailable"
        with pytest.raises(openai.InternalServerError, match="the target is gone"):
            await client.responses.create(model="fake", input="Hi")


class ReplayedChat(CompletionBuilder):
    """A chat builder that replays fixed chunks."""

    def __init__(self, chunks: list[dict[str, Any]]) -> None:
        super().__init__(parse_chat({"messages": [{"role": "user", "content": "x"}]}), lambda *_: None)
        self._script = chunks

    def add_event(self, index: int, event: Event) -> None:
        """Ignore the event, because the chunks are fixed."""

    def chunks(self, index: int, event: Event) -> list[dict[str, Any]]:
        return self._script


def test_chat_tool_calls_become_output_items() -> None:
    def chunk(finish: str | None = None, **delta: Any) -> dict[str, Any]:
        choices = [{"index": 0, "delta": delta, "finish_reason": finish}]
        return {"id": "chatcmpl-1", "created": 1, "model": "m", "choices": choices}

    def call(index: int, **function: Any) -> dict[str, Any]:
        named = {"id": f"call_{index}", "type": "function"} if "name" in function else {}
        return chunk(tool_calls=[{"index": index, "function": function, **named}])

    usage = {
        "prompt_tokens": 1,
        "completion_tokens": 2,
        "total_tokens": 3,
        "prompt_tokens_details": {"cached_tokens": 0},
        "completion_tokens_details": {"reasoning_tokens": 0},
    }
    last = chunk() | {"choices": [], "usage": usage, "metrics": {}, "paceline": {}}
    chunks = [
        chunk(role="assistant", content=""), chunk(content="So:"), call(0, name="f", arguments=""),
        call(0, arguments='{"a"'), call(0, arguments=": 1}"), call(1, name="g", arguments="{}"), chunk("tool_calls"),
        last,
    ]  # fmt: skip
    response = ResponseBuilder(ReplayedChat(chunks), parse_response({"input": "x"}), {"input": "x"})
    event: Any = None
    response.add_event(0, event)
    for entry in response.chunks(0, event):
        EVENTS.validate_python(dict(entry))
    output = response.body()["output"]
    assert [item["type"] for item in output] == ["message", "function_call", "function_call"]
    assert [(item["call_id"], item["name"], item["arguments"]) for item in output[1:]] == [
        ("call_0", "f", '{"a": 1}'),
        ("call_1", "g", "{}"),
    ]


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({}, "input"),
        ({"input": []}, "input"),
        ({"input": "\ud800"}, "input"),
        ({"input": "x", "instructions": "\ud800"}, "instructions"),
        ({"input": ["x"]}, "input.0"),
        ({"input": [{"role": "wizard", "content": "x"}], "instructions": "x"}, "input.0.role"),
        ({"input": [{"role": "user", "content": [{"type": "input_file"}]}]}, "input.0.content.0.type"),
        ({"input": [{"type": "item_reference", "id": "x"}]}, "input.0.type"),
        ({"input": "x", "bogus": 1}, "bogus"),
        ({"input": "x", "max_output_tokens": "5"}, "max_output_tokens"),
        ({"input": "x", "tools": [{"type": "file_search"}], "tool_choice": "required"}, "tools.0.type"),
        ({"input": "x", "text": {"format": {"type": "grammar"}}}, "text.format.type"),
    ],
)
def test_errors_use_responses_api_field_names(body: dict[str, Any], field: str) -> None:
    with pytest.raises(errors.InvalidRequest) as caught:
        parse_response(body)
    assert caught.value.field == field
