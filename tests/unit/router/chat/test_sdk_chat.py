"""Chats through the gRPC API and the SDK."""

import asyncio
import json
from dataclasses import dataclass
from typing import Literal

import grpc
import pytest
from paceline.common.config.common import Telemetry
from paceline.common.config.router import AuditConfig
from paceline.router.audit.chain import list_log_files, parse_line, read_log_lines
from paceline.telemetry.provider import setup
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline.v1 import generation_pb2, generation_pb2_grpc
from paceline_client import AsyncClient, Client, InvalidRequestError, Message, OutputParseError, Speculation, Tool
from paceline_client._options import build_chat_request

from tests.support.scripted_model import Script, frontend, scripted_cluster, scripted_workers
from tests.support.waiting import PATIENCE_S
from tests.unit.cli.provenance.kit import run
from tests.unit.router.chat.kit import ASK, CALL, THOUGHT, TIDE, TOKENIZERS, tool
from tests.unit.telemetry.telemetry_collector import collecting


@dataclass
class Port:
    port: Literal["Cork", "Vigo"]


TOOLS = [Tool("tide", "High tide in a port.", Port, strict=True)]
PLAIN = Speculation(mode="off")


async def test_a_tool_loop_with_the_blocking_client():
    script = Script(lambda prompt: THOUGHT + ("Noon." if "12:00" in prompt else CALL))

    def loop(address):
        with Client(address) as client:
            first = client.chat([Message("user", "When?")], tools=TOOLS)
            (call,) = first.message.tool_calls
            assert (call.parse_arguments(Port), call.parse_arguments(dict)) == (Port("Cork"), {"port": "Cork"})
            with client.chat_stream([*ASK, first.message, call.result("12:00")], tools=TOOLS) as stream:
                return list(stream), stream.response()

    async with scripted_cluster(script) as served:
        chunks, last = await asyncio.to_thread(loop, served.address)
    assert last.message == Message("assistant", "Noon.", reasoning="Look it up.")
    assert ("".join(c.reasoning for c in chunks), "".join(c.content for c in chunks)) == ("Look it up.", "Noon.")
    assert last.generation.text == THOUGHT + "Noon."
    assert last.generation.usage.reasoning_tokens == len("\nLook it up.\n")
    assert f"{THOUGHT}<tool_call>{TIDE}</tool_call><|im_end|>\n<|im_start|>tool\n12:00" in script.prompts[-1]


async def test_typed_output():
    async with scripted_cluster(Script(THOUGHT + '{"port": "Vigo"}')) as served:
        assert (await served.sdk.chat(ASK, response_type=Port)).parsed == Port("Vigo")
        cut = await served.sdk.chat(ASK, response_type=Port, reasoning_effort="none", max_tokens=5)
        with pytest.raises(OutputParseError, match="finish reason: length"):
            _ = cut.parsed
        assert cut.message.content == '{"por'


async def test_errors_name_the_sdks_fields():
    unenforceable = Tool("f", parameters={"properties": {"a": {"uniqueItems": True}}}, strict=True)
    cases = [
        ({"tools": [unenforceable]}, r"^tools\.0\.parameters: .*uniqueItems"),
        ({"tools": [Tool("a b")]}, r"^tools\.0\.name: "),
        ({"tools": ["f"]}, "^tools: "),
        ({"tools": [Tool("f", parameters=Client)]}, r"^tools\.parameters: "),
        ({"tool_choice": "required"}, "^tool_choice: "),
        ({"reasoning_effort": "huge"}, "^reasoning_effort: "),
        ({"chat_template_kwargs": {"messages": []}}, "^chat_template_kwargs: "),
        ({"response_type": Port, "regex": "a"}, "^response_type: "),
    ]
    async with scripted_cluster(Script("Hi.")) as served:
        for options, message in cases:
            with pytest.raises(InvalidRequestError, match=message):
                await served.sdk.chat(ASK, **options)


async def test_a_stream_resumes_on_another_router_within_a_call():
    script = Script(THOUGHT + CALL, pause_after='{"port": "Co')
    async with (
        scripted_workers(script) as workers,
        frontend(workers) as first,
        frontend(workers) as second,
        AsyncClient([first.address, second.address], timeout=PATIENCE_S) as client,
        client.chat_stream(ASK, tools=[tool()], speculation=PLAIN) as stream,
    ):
        fragments = []
        async for chunk in stream:
            fragments += chunk.tool_calls
            if "".join(fragment.arguments for fragment in fragments) == script.pause_after:
                await first.router.close()
                script.proceed.set()
        response = await stream.response()
    (call,) = response.message.tool_calls
    assert (call.id, call.arguments, response.generation.resumes) == (fragments[0].id, '{"port": "Cork"}', 1)
    assert response.message.reasoning == "Look it up."


@pytest.mark.parametrize("tokenizer", [*TOKENIZERS, "added, with a budget"])
async def test_resuming_after_any_token_continues_the_same_deltas(tokenizer):
    name, _, has_budget = tokenizer.partition(", ")
    files, answer = TOKENIZERS[name], "Ok" if has_budget else "Ok\n" + CALL
    options = {"thinking_token_budget": 1} if has_budget else {"tools": [tool(strict=True)]}
    options["stop"] = ["H"]  # it occurs only in the reasoning
    built = build_chat_request(ASK, None, {**options, "speculation": PLAIN, "temperature": 0})
    request = generation_pb2.GenerateRequest.FromString(built.SerializeToString())

    def deltas(responses):
        return [delta for response in responses for delta in response.tokens.deltas]

    async with (
        scripted_cluster(Script("<think>Hm</think>" + answer), files) as served,
        grpc.aio.insecure_channel(served.address) as channel,
    ):
        generate = generation_pb2_grpc.GenerationServiceStub(channel).Generate
        first, *rounds, last = [response async for response in generate(request)]
        request.ClearField("input")
        for count in range(len(rounds) + 1):
            resume = generation_pb2.Resume(
                prompt_token_ids=first.started.prompt_token_ids,
                session_id=first.started.session_id,
                lease_epoch=10 * (count + 1),
                committed_token_ids=[token for response in rounds[:count] for token in response.tokens.token_ids],
            )
            request.resume.CopyFrom(resume)
            rest = [response async for response in generate(request)]
            assert deltas(rest) == deltas(rounds[count:])
            assert rest[-1].completed.usage.reasoning_tokens == last.completed.usage.reasoning_tokens


@pytest.mark.parametrize("content", ["text", "ids", "hashes"])
async def test_calls_are_traced_and_audited_within_the_content_policy(content, tmp_path):
    async with collecting() as collector, scripted_workers(Script(THOUGHT + CALL)) as workers:
        tracing = setup(Telemetry(otlp_endpoint=collector.endpoint), "router", "i")
        settings = {"content": content, "audit": AuditConfig(folder=str(tmp_path), on_write_error="block")}
        async with frontend(workers | settings, spans=OtelRouterSpans(tracing)) as served:
            response = await served.sdk.chat(ASK, tools=TOOLS, thinking_token_budget=5, request_id="mine")
            replay = await run(f"replay mine --folder {tmp_path} --address {served.address}")
            assert replay.stdout.startswith("identical") == (content != "hashes")
        await asyncio.to_thread(tracing.shutdown, PATIENCE_S)
        (call,) = response.message.tool_calls
        outputs = [span.attributes.get("gen_ai.output.messages", "[{}]") for span in collector.spans]
        part = {
            "type": "tool_call",
            "id": call.id,
            "name": "tide",
            "arguments": call.arguments if content == "text" else "",
        }
        assert [part] in [json.loads(output)[0].get("parts") for output in outputs]
    lines = [line for path in list_log_files(tmp_path).values() for line in read_log_lines(path)]
    records = [parse_line(line) for line in lines]
    (calls,) = [record["calls"] for record in records if "calls" in record]
    details = {"call_id": call.id, "arguments": call.arguments} if content == "text" else {}
    assert calls == [{"name": "tide", **details}]
