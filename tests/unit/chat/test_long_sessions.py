"""An agent's streams are never silent, and its turns share a prefix."""

import asyncio
import json

import grpc
import pytest
from paceline.router.chat.messages import parse_messages
from paceline.router.http.app import http_app
from paceline.router.http.event_stream import COMMENT, EventStream
from paceline.router.tenants.auth import OPEN
from paceline.types.errors import Overloaded
from paceline.v1 import generation_pb2 as pb
from paceline.v1.generation_pb2_grpc import GenerationServiceStub

from tests.scripted_model import (
    MARKERS,
    TEMPLATE,
    Script,
    frontend,
    scripted_cluster,
    scripted_workers,
    tokenizer_files,
)
from tests.unit.chat.kit import ASK, CALL, THOUGHT, chat, tool
from tests.unit.router.scripted_router import ScriptedRouter
from tests.waiting import bounded, until

BODIES = {
    "/v1/completions": {"prompt": "Hi", "n": 2},
    "/v1/chat/completions": {"messages": ASK},
    "/v1/responses": {"input": ASK},
    "/v1/messages": {"messages": ASK, "max_tokens": 9},
}
BILLING = "x-anthropic-billing-header: cc_version=2.1; cch=4f2a;"


class SlowRouter(ScriptedRouter):
    """Waits in the queue and in the prefill, each time until the client has got three more keep-alives."""

    sent = b""
    refuses = False

    def keep_alives(self):
        return self.sent.count(COMMENT) + self.sent.count(b"event: ping")

    async def wait(self):
        wanted = self.keep_alives() + 3
        await until(lambda: self.keep_alives() >= wanted)

    async def generate(self, *args):
        await self.wait()
        if self.refuses:
            raise Overloaded("the queue is full", retry_after_s=1)
        events = super().generate(*args)
        yield await anext(events)
        await self.wait()
        async for event in events:
            yield event


@pytest.mark.parametrize("refuses", [False, True])
@pytest.mark.parametrize("path", BODIES)
async def test_http_streams_get_keep_alives_in_the_queue_and_in_prefill(path, refuses):
    router, inbox, statuses = SlowRouter(), asyncio.Queue(), []
    router.refuses = refuses
    inbox.put_nowait({"type": "http.request", "body": json.dumps(BODIES[path] | {"stream": True}).encode()})

    async def send(message):
        statuses.append(message.get("status"))
        router.sent += message.get("body", b"")

    scope = {"type": "http", "method": "POST", "path": path, "headers": [(b"content-type", b"application/json")]}
    await bounded(http_app(router, OPEN, keep_alive_s=0.002)(scope, inbox.get, send))
    assert list(filter(None, statuses)) == [200]
    last = json.loads([line for line in router.sent.splitlines() if line.startswith(b"data: {")][-1][6:])
    if refuses:
        assert "the queue is full" in last["error"]["message"]
    else:
        assert "error" not in last
        assert router.keep_alives() >= 6


async def test_no_keep_alive_splits_an_event():
    sent = []

    async def send(message):
        sent.append(message.get("body", b""))

    stream = EventStream(send, dict, COMMENT)
    for piece in (b"data: [1,", b"2]\n\n"):
        await stream.write(piece)
        await stream.keep_alive()
    assert b"".join(sent) == b"data: [1,2]\n\n" + COMMENT


async def test_only_grpc_clients_that_ask_get_keep_alives():
    script = Script("It is noon.", pause_after="It")
    async with (
        scripted_cluster(script, keep_alive_s=0.002) as served,
        grpc.aio.insecure_channel(served.address) as channel,
    ):
        request = pb.GenerateRequest(text="<|im_start|>assistant\n")
        generate = GenerationServiceStub(channel).Generate
        older, asking = generate(request), generate(request, metadata=[("paceline-keep-alive", "true")])
        through_sdk = asyncio.ensure_future(served.sdk.chat(ASK))
        for _ in range(10):
            while (await bounded(asking.read())).WhichOneof("event"):
                pass
        script.proceed.set()
        assert None not in [message.WhichOneof("event") async for message in older]
        assert (await through_sdk).message.content == "It is noon."


@pytest.mark.parametrize(
    ("content", "kept"),
    [
        ([BILLING, "Be brief."], ("Be brief.",)),
        (["Be brief.", BILLING + "\nBe kind."], ("Be brief.", "Be kind.")),
        (BILLING + "\r\n\r\nBe brief.", "Be brief."),
        (BILLING + "Be brief.", "Be brief."),
        (f"Be brief.\n{BILLING.rstrip(';')}\nBe kind.", "Be brief.\nBe kind."),
        ("x-anthropic-billing-header: 4f2a\nBe brief.", "Be brief."),
        ("Explain " + BILLING, "Explain " + BILLING),
    ],
)
def test_only_the_billing_line_of_a_system_message_is_left_out(content, kept):
    messages = [{"role": "system", "content": content}, {"role": "user", "content": BILLING}]
    assert parse_messages(messages) == (("system", kept), ("user", BILLING))


async def test_a_changing_billing_line_leaves_the_prompt_unchanged():
    script = Script("Hi.")
    async with scripted_cluster(script) as served:
        for line in (BILLING, BILLING.replace("4f2a", "77")):
            system = [{"type": "text", "text": text} for text in (line, "Be brief.")]
            assert (await served.http.post("/v1/messages", json=BODIES["/v1/messages"] | {"system": system})).is_success
    assert len(script.prompts) == 1


@pytest.mark.parametrize("old_verifier", [False, True])
async def test_a_budget_works_during_an_upgrade_without_the_closing_sentence(old_verifier):
    async with (
        scripted_workers(Script(THOUGHT + "Noon."), old_verifier=old_verifier) as workers,
        frontend(workers) as served,
    ):
        result = await chat(served, thinking_token_budget=5)
    assert (result["reasoning"] == "Look", result["content"]) == (old_verifier, "Noon.")


async def test_a_special_token_is_skipped_in_text_but_kept_in_an_argument():
    files = tokenizer_files(TEMPLATE, (*MARKERS, "<|pad|>"), True)
    async with scripted_cluster(Script("On<|pad|> it." + CALL.replace("Cork", "a<|pad|>b")), files) as served:
        result = await chat(served, tools=[tool()])
    assert (result["content"], result["calls"]) == ("On it.", [("tide", '{"port": "a<|pad|>b"}')])
