"""A silent stream gets events that the vendors' clients parse and that add no output."""

import asyncio
import json

import pytest
from openai import omit
from openai.lib.streaming.chat import ChatCompletionStreamState
from openai.lib.streaming.responses import ResponseStreamState
from openai.types.chat import ChatCompletionChunk
from openai.types.responses import ResponseStreamEvent
from paceline.common.types.errors import (
    CONTEXT_LENGTH_EXCEEDED,
    BudgetExceeded,
    DeadlineExceeded,
    InvalidRequest,
    Leaving,
    Overloaded,
)
from paceline.common.types.requests import Completed
from paceline.router.http.app import http_app
from paceline.router.http.event_stream import COMMENT, EventStream
from paceline.router.tenants.auth import OPEN
from pydantic import TypeAdapter

from tests.support.waiting import bounded, until
from tests.unit.router.chat.kit import ASK
from tests.unit.router.scripted_router import ScriptedRouter

TEXT = "Once upon a time."
BODIES = {
    "/v1/completions": {"prompt": "Hi", "n": 2},
    "/v1/chat/completions": {"messages": ASK},
    "/v1/responses": {"input": ASK},
    "/v1/messages": {"messages": ASK, "max_tokens": 9},
}
KEEP_ALIVES = {
    "/v1/completions": COMMENT,
    "/v1/chat/completions": b'"delta":{},"logprobs":null,"finish_reason":null',
    "/v1/responses": b"event: response.in_progress",
    "/v1/messages": b"event: ping",
}
NUM_EVENTS = 6  # of the scripted router


class SlowRouter(ScriptedRouter):
    """Waits before each event until the client has got two more keep-alives."""

    sent = b""
    keep_alive = b""

    async def wait(self):
        wanted = self.sent.count(self.keep_alive) + 2
        await until(lambda: self.sent.count(self.keep_alive) >= wanted)

    async def stream(self, *args):
        await self.wait()
        async for event in super().stream(*args):
            yield event
            if not isinstance(event, Completed):
                await self.wait()


async def stream(path, refusal=None, **fields):
    """Return the events of a slow stream, and its bytes."""
    router, inbox, statuses = SlowRouter(refuse=refusal), asyncio.Queue(), []
    router.keep_alive = KEEP_ALIVES[path]
    body = BODIES[path] | {"stream": True, "model": "alias"} | fields
    inbox.put_nowait({"type": "http.request", "body": json.dumps(body).encode()})

    async def send(message):
        statuses.append(message.get("status"))
        router.sent += message.get("body", b"")

    scope = {"type": "http", "method": "POST", "path": path, "headers": [(b"content-type", b"application/json")]}
    await bounded(http_app(router, OPEN, keep_alive_s=0.002)(scope, inbox.get, send))
    assert list(filter(None, statuses)) == [200]
    return [json.loads(line[6:]) for line in router.sent.splitlines() if line.startswith(b"data: {")], router.sent


@pytest.mark.parametrize("path", BODIES)
async def test_every_silence_gets_keep_alives(path):
    events, sent = await stream(path)
    assert "error" not in events[-1]
    assert sent.count(KEEP_ALIVES[path]) >= 2 * NUM_EVENTS


@pytest.mark.parametrize("path", BODIES)
async def test_a_refusal_after_a_keep_alive_is_an_error_event(path):
    events, sent = await stream(path, Overloaded("the queue is full", retry_after_s=1))
    assert "the queue is full" in events[-1]["error"]["message"]
    assert b"[DONE]" not in sent


@pytest.mark.parametrize("n", [1, 3])
async def test_the_sdk_accumulates_the_same_chat_completion(n):
    events, _ = await stream("/v1/chat/completions", n=n)
    state, finished = ChatCompletionStreamState(), set()
    for event in events:
        chunk = ChatCompletionChunk.model_validate(event)
        assert chunk.choices[0].index not in finished
        finished |= {choice.index for choice in chunk.choices if choice.finish_reason}
        state.handle_chunk(chunk)
    messages = [(choice.message.role, choice.message.content) for choice in state.get_final_completion().choices]
    assert messages == [("assistant", TEXT)] * n
    assert len({event["id"] for event in events}) == 1


async def test_keep_alives_have_the_fields_that_were_requested_for_every_chunk():
    options = {"include_usage": True, "continuous_usage_stats": True}
    events, _ = await stream("/v1/chat/completions", return_token_ids=True, stream_options=options)
    token_ids = [token for event in events for choice in event["choices"] for token in choice["token_ids"]]
    counts = [event["usage"]["completion_tokens"] for event in events]
    assert counts == sorted(counts)
    assert len(token_ids) == counts[-1] > 0


async def test_a_response_is_created_once_and_each_keep_alive_has_the_output_so_far():
    events, _ = await stream("/v1/responses")
    kinds = [event["type"] for event in events]
    assert (kinds[0], kinds.count("response.created"), kinds[-1]) == ("response.created", 1, "response.completed")
    assert [event["sequence_number"] for event in events] == list(range(len(events)))
    state, text = ResponseStreamState(input_tools=omit, text_format=omit), ""
    for event in map(TypeAdapter(ResponseStreamEvent).validate_python, events):
        state.handle_event(event)
        if event.type == "response.output_text.delta":
            text += event.delta
        elif event.type in ("response.in_progress", "response.completed"):
            assert (event.response.id, event.response.output_text) == (events[0]["response"]["id"], text)
    assert text == TEXT
    assert (events[0]["response"]["model"], events[-1]["response"]["model"]) == ("alias", "fake")


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (DeadlineExceeded("no slot came free"), "server_error"),
        (Leaving("shutting down"), "server_error"),
        (RuntimeError("a bug"), "server_error"),
        (Overloaded("the queue is full", retry_after_s=1), "rate_limit_exceeded"),
        (BudgetExceeded("spent", resets_at=60, now=0), "insufficient_quota"),
        (InvalidRequest("messages", expected="fewer", got=9, code=CONTEXT_LENGTH_EXCEEDED), CONTEXT_LENGTH_EXCEEDED),
        (InvalidRequest("messages", expected="others", got=9), "invalid_prompt"),
    ],
)
async def test_a_response_that_fails_in_the_queue_says_so_with_a_code_that_agents_act_on(error, code):
    (*_, failed, last), _ = await stream("/v1/responses", error)
    assert (failed["type"], failed["response"]["status"]) == ("response.failed", "failed")
    assert (failed["response"]["error"]["code"], last["type"]) == (code, "error")


async def test_no_comment_splits_an_event():
    sent = []

    async def send(message):
        sent.append(message.get("body", b""))

    events = EventStream(send, dict)
    for piece in (b"data: [1,", b"2]\n\n"):
        await events.write(piece)
        await events.comment()
    assert b"".join(sent) == b"data: [1,2]\n\n" + COMMENT
