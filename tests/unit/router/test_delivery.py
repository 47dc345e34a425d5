"""Clients see the same output, and pay for the same tokens, however rounds are grouped into chunks."""

import asyncio
import json
import pickle
from contextlib import aclosing
from dataclasses import FrozenInstanceError, replace

import grpc
import pytest
from paceline.common.types.requests import Chunk, Delivery, Request, SamplingRequest
from paceline.router.grpc.service import grpc_ingress
from paceline.router.http.app import http_app
from paceline.router.router import Router
from paceline.router.tenants.auth import OPEN
from paceline.v1 import generation_pb2, generation_pb2_grpc
from paceline_client import AsyncClient, StreamClosedError
from paceline_client.transport import ROUNDS_KEY

from tests.support.scripted_model import Script, scripted_cluster
from tests.support.waiting import bounded, until
from tests.unit.common.runtime.test_http_connections import served as served_http
from tests.unit.router.chat.kit import ASK, CALL, THOUGHT, tool
from tests.unit.router.router_kit import collect, tokens_of
from tests.unit.router.routes.kit import WITH_FALLBACK, router, verifiers
from tests.unit.router.scripted_router import Round, ScriptedRouter
from tests.unit.router.tenants.kit import AMPLE, budgeted, charged, reported, resuming

ANSWER = 'It is "100%d" at\nnoon.'
OFF = {"mode": "off"}
SIX_TOKENS = Request(text=ANSWER[0], sampling=SamplingRequest(max_tokens=6))


class Gathering:
    """A router that gathers a fixed number of rounds, as far as the frontend allows."""

    def __init__(self, inner, num_rounds):
        self.inner = inner
        self.num_rounds = num_rounds

    def __getattr__(self, name):
        return getattr(self.inner, name)

    def stream(self, request, meter):
        self.max_rounds = min(request.delivery.max_rounds, self.num_rounds)
        delivery = replace(request.delivery, max_rounds=self.max_rounds, is_stream=False)
        return self.inner.stream(replace(request, delivery=delivery), meter)


async def writes_of(backend, path, **body):
    """Return the events in each write of a stream."""
    inbox, writes = asyncio.Queue(), []
    inbox.put_nowait({"type": "http.request", "body": json.dumps(body | {"stream": True}).encode()})

    async def send(message):
        assert message.get("status", 200) == 200
        lines = message.get("body", b"").splitlines()
        writes.append([json.loads(line[6:]) for line in lines if line.startswith(b"data: {")])

    headers = [(b"content-type", b"application/json"), (b"x-request-id", b"r")]
    scope = {"type": "http", "method": "POST", "path": path, "headers": headers}
    await bounded(http_app(backend, OPEN)(scope, inbox.get, send))
    return [events for events in writes if events]


@pytest.mark.parametrize(
    ("path", "body", "text_of"),
    [
        ("/v1/chat/completions", {"messages": ASK}, lambda event: event["choices"][0]["delta"].get("content")),
        ("/v1/responses", {"input": ASK}, lambda event: "output_text" in event["type"] and event.get("delta")),
        ("/v1/messages", {"messages": ASK, "max_tokens": 99}, lambda event: event.get("delta", {}).get("text")),
    ],
)
async def test_gathered_text_is_one_event_in_one_write(path, body, text_of):
    async with scripted_cluster(Script(ANSWER), drafts=[]) as served:
        writes = await writes_of(Gathering(served.router, 5), path, **body)
    texts = [[text for text in map(text_of, events) if text] for events in writes]
    assert list(filter(None, texts)) == [[ANSWER[0]], *([ANSWER[at : at + 5]] for at in range(1, len(ANSWER), 5))]


@pytest.mark.parametrize("details", [{"stream_options": {"include_provenance": True}}, {"logprobs": True}])
async def test_details_of_tokens_keep_an_event_for_each_round(details):
    body = {"messages": ASK, "speculation": OFF, **details}
    async with scripted_cluster(Script(THOUGHT + ANSWER)) as served:
        apart, together = [await writes_of(Gathering(served.router, n), "/v1/chat/completions", **body) for n in (1, 5)]
    assert max(map(len, together)) == 5
    assert [event["choices"] for events in together for event in events] == [event["choices"] for (event,) in apart]


@pytest.mark.parametrize(("merge_ms", "sizes"), [(0, [1] * 6), (30, [1, 5])])
async def test_a_backlog_is_one_chunk_unless_merging_is_off(merge_ms, sizes):
    async with scripted_cluster(Script(ANSWER), drafts=[], stream_merge_ms=merge_ms) as served:
        stream = served.router.stream(SIX_TOKENS)
        await anext(stream)
        await until(lambda: served.router.snapshot().rounds.answers_completed)
        assert [len(event.tokens) async for event in stream if isinstance(event, Chunk)] == sizes


async def test_a_failure_of_metrics_ends_no_request(caplog):
    def broken(_facts):
        raise RuntimeError("broken metrics")

    async with scripted_cluster(Script(ANSWER), drafts=[]) as served:
        other = await Router.connect(served.router.config, on_round=broken)
        try:
            assert len(tokens_of(await collect(other, SIX_TOKENS))) == 6
        finally:
            await other.close()
    assert "broken metrics" in caplog.text


async def test_the_sdk_yields_a_chunk_for_each_round_of_a_message():
    async def read(sdk):
        chunks = []
        async with sdk.chat_stream(ASK, tools=[tool()]) as stream:
            async for chunk in stream:
                assert stream.received.tokens[-1] == chunk.tokens[-1]
                chunks.append(replace(chunk, tool_calls=[replace(call, id="") for call in chunk.tool_calls]))
        return chunks

    async with scripted_cluster(Script(THOUGHT + ANSWER + CALL), drafts=[]) as served:
        backend = Gathering(served.router, 1)
        ingress = grpc_ingress(backend, OPEN, "127.0.0.1", 0, max_calls=8, shared=False)
        try:
            async with AsyncClient(f"127.0.0.1:{await ingress.start()}") as sdk:
                apart = await read(sdk)
                backend.num_rounds = 7
                assert await read(sdk) == apart
                assert backend.max_rounds == 7
                async with sdk.chat_stream(ASK) as stream:
                    await anext(stream)
                    chunk = await anext(stream)
                with pytest.raises(StreamClosedError):
                    await anext(stream)
        finally:
            await ingress.stop(0)
    assert pickle.loads(pickle.dumps(chunk)) == replace(chunk)
    with pytest.raises(FrozenInstanceError):
        chunk.tokens[0].id = 0


@pytest.mark.parametrize(("metadata", "sizes"), [((), [1] * 6), (((ROUNDS_KEY, "3"),), [1, 3, 2])])
async def test_grpc_groups_rounds_only_on_request(tmp_path, metadata, sizes):
    request = generation_pb2.GenerateRequest(model="big", text="x", sampling={"max_tokens": 6, "ignore_eos": True})
    async with (
        verifiers() as workers,
        router(tmp_path, workers) as served,
        grpc.aio.insecure_channel(served.address) as channel,
    ):
        call = generation_pb2_grpc.GenerationServiceStub(channel).Generate(request, metadata=metadata)
        _, *output, _ = [response async for response in call]
    assert [len(response.rounds.rounds) or len(response.tokens.token_ids) for response in output] == sizes


@pytest.mark.parametrize("resumes", [False, True])
async def test_rounds_that_wait_when_a_stream_ends_are_not_billed(tmp_path, resumes):
    request = budgeted(30, model="assistant", delivery=Delivery(max_rounds=5, is_stream=False))
    tenants = {"acme": {"tokens_per_month": AMPLE}}
    async with verifiers() as workers, router(tmp_path, workers, WITH_FALLBACK, tenants) as served:
        workers[0].script.overloaded = True
        async with aclosing(served.router.stream(request)) as stream:
            started, first = await anext(stream), await anext(stream)
            await until(lambda: served.router.snapshot().rounds.rounds >= 9)
            received = (*first.tokens, *(await anext(stream)).tokens)
        assert (started.model, len(received)) == ("small", 6)
        if resumes:
            async for event in served.router.stream(resuming(request, started, received)):
                received += tuple(event.tokens) if isinstance(event, Chunk) else ()
            assert received == tokens_of(await collect(served.router, replace(request, tenant="other")))
    assert await charged(tmp_path) == reported(tmp_path) == (len(request.tokens) + len(received), 1)


def completion(version):
    body = b'{"prompt": "x", "stream": true}'
    head = b"POST /v1/completions HTTP/%b\r\nhost: here\r\nconnection: close\r\ncontent-type: application/json\r\n"
    return head % version + b"content-length: %d\r\n\r\n%b" % (len(body), body)


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
async def test_small_and_large_chunks_reach_a_socket_in_order(version):
    texts = ["a", "b", "é" * 40_000, "c", "d"]
    async with served_http(http_app(ScriptedRouter(rounds=list(map(Round, texts))), OPEN)) as connect:
        reader, writer = await connect()
        writer.write(completion(version))
        _, _, body = (await bounded(reader.read())).partition(b"\r\n\r\n")
    if version == b"1.1":
        lines = body.split(b"\r\n")[:-1]
        assert [int(size, 16) for size in lines[::2]] == list(map(len, lines[1::2]))
        assert lines[-2] == b"0"
        body = b"".join(lines[1::2])
    *events, done, _ = body.split(b"\n\n")
    assert [json.loads(event[6:])["choices"][0]["text"] for event in events] == [*texts, ""]
    assert done == b"data: [DONE]"


async def test_output_is_not_buffered_for_a_client_that_does_not_read():
    rounds = iter([Round("x" * 8000)] * 20_000)
    backend = ScriptedRouter(rounds=rounds)
    async with served_http(http_app(backend, OPEN), slow_reader_s=0.5) as connect:
        _, writer = await connect()
        writer.write(completion(b"1.1"))
        await bounded(backend.closed.wait())
    assert len(list(rounds)) > 16_000  # the kernel's buffers take the others
