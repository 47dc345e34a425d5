"""An agent's streams are never silent, and its turns share a prefix."""

import asyncio

import grpc
import pytest
from paceline.router.chat.messages import parse_messages
from paceline.v1 import generation_pb2 as pb
from paceline.v1.generation_pb2_grpc import GenerationServiceStub

from tests.support.scripted_model import (
    MARKERS,
    TEMPLATE,
    Script,
    scripted_cluster,
    tokenizer_files,
)
from tests.support.waiting import bounded
from tests.unit.router.chat.kit import ASK, CALL, chat, tool

BILLING = "x-anthropic-billing-header: cc_version=2.1; cch=4f2a;"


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
            body = {"messages": ASK, "max_tokens": 9, "system": system}
            assert (await served.http.post("/v1/messages", json=body)).is_success
    assert len(script.prompts) == 1


async def test_a_special_token_is_skipped_in_text_but_kept_in_an_argument():
    files = tokenizer_files(TEMPLATE, (*MARKERS, "<|pad|>"), True)
    async with scripted_cluster(Script("On<|pad|> it." + CALL.replace("Cork", "a<|pad|>b")), files) as served:
        result = await chat(served, tools=[tool()])
    assert (result["content"], result["calls"]) == ("On it.", [("tide", '{"port": "a<|pad|>b"}')])
