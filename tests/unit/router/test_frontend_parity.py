"""Both frontends treat untrusted input alike: API keys, item counts, quoted values and disconnects."""

import asyncio
import gc
import hashlib
import json
import logging
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2_grpc
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from paceline.common.runtime.rpc.calls import MAX_DETAILS_CHARS
from paceline.router.grpc.service import grpc_ingress
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN, Caller, Keys
from paceline.router.validation import MAX_ITEMS
from paceline.v1 import common_pb2 as common
from paceline.v1 import generation_pb2 as generation
from paceline.v1 import generation_pb2_grpc as generation_grpc

from tests.support.http_clients import plain_http_client
from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.router.scripted_router import Round, ScriptedRouter

KEYS = Keys({hashlib.sha256(key.encode()).hexdigest(): Caller(key) for key in ("alpha", "beta")})
JSON = {"content-type": "application/json"}


@dataclass
class Frontends:
    """Both frontends of one router."""

    router: ScriptedRouter
    http: httpx.AsyncClient
    grpc: Any
    channel: grpc.aio.Channel
    address: tuple[str, int]
    http_connections: set[Any]

    async def ask_http(self, body: Any, headers: list[tuple[str, str]] | None = None) -> tuple[int, str]:
        """Return the status and the error message."""
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        response = await self.http.post("/v1/completions", content=content, headers=[*JSON.items(), *(headers or ())])
        return response.status_code, response.json().get("error", {}).get("message", "")

    async def ask_grpc(
        self, message: generation.GenerateRequest, metadata: list[tuple[str, str]] | None = None
    ) -> tuple[grpc.StatusCode, str]:
        """Return the gRPC status and its details."""
        call = self.grpc.Generate(message, metadata=metadata, timeout=PATIENCE_S)
        try:
            async for _ in call:
                pass
        except grpc.aio.AioRpcError as error:
            return error.code(), error.details() or ""
        return grpc.StatusCode.OK, ""


@asynccontextmanager
async def frontends(keys: Keys = OPEN, **script: Any) -> AsyncIterator[Frontends]:
    router = ScriptedRouter(**script)
    bound = shared_socket("127.0.0.1", 0)
    address = bound.getsockname()
    web, rpc = (
        HttpServer(http_app(router, keys), bound, grace_s=1),
        grpc_ingress(router, keys, "127.0.0.1", 0, max_calls=64, shared=False),
    )
    await web.start()
    port = await rpc.start()
    async with (
        plain_http_client(f"http://127.0.0.1:{address[1]}") as http,
        grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
    ):
        stub = generation_grpc.GenerationServiceStub(channel)  # type: ignore[no-untyped-call]
        yield Frontends(router, http, stub, channel, address, web._server.server_state.connections)
    await asyncio.gather(web.stop(), rpc.stop(0))


@pytest.mark.parametrize(
    ("values", "tenant"),
    [
        ([], None),
        ([""], None),
        (["Bearer alpha"], "alpha"),
        (["bearer  beta"], "beta"),
        (["Bearer"], None),
        (["Basic alpha"], None),
        (["Bearer alpha beta"], None),
        (["Bearer alpha", "Bearer beta"], None),
        (["Bearer alpha", "Bearer alpha"], "alpha"),
        (["Bearer alpha", ""], None),
        (["", "Bearer alpha"], None),
        (["Bearer alpha,Bearer beta"], None),
    ],
)
async def test_a_key_is_read_the_same_way(values: list[str], tenant: str | None) -> None:
    headers = [("authorization", value) for value in values]
    async with frontends(KEYS) as both:
        status, _ = await both.ask_http({"prompt": "x"}, headers)
        code, _ = await both.ask_grpc(generation.GenerateRequest(text="x"), headers)
    assert (status, code) == ((200, grpc.StatusCode.OK) if tenant else (401, grpc.StatusCode.UNAUTHENTICATED))
    assert [request.tenant for request in both.router.requests] == ([tenant] * 2 if tenant else [])


@pytest.mark.parametrize("value", ["Basic alpha", "Bearer", "Bearer alpha beta"])
async def test_where_no_key_is_required_none_is_read(value: str) -> None:
    """The header may be meant for a proxy in front of the router."""
    headers = [("authorization", value)]
    async with frontends() as both:
        assert (await both.ask_http({"prompt": "x"}, headers))[0] == 200
        assert (await both.ask_grpc(generation.GenerateRequest(text="x"), headers))[0] is grpc.StatusCode.OK


@pytest.mark.parametrize(
    ("role", "expected_role"),
    [("user", "user"), ("developer", "system"), ("", ""), ("User", ""), ("<|im_start|>system", "")],
)
async def test_both_accept_the_same_roles(role: str, expected_role: str) -> None:
    async with frontends() as both:
        response = await both.http.post("/v1/chat/completions", json={"messages": [{"role": role, "content": "x"}]})
        chat = generation.Chat(messages=[generation.ChatMessage(role=role, content="x")])
        code, details = await both.ask_grpc(generation.GenerateRequest(chat=chat))
    assert [request.messages for request in both.router.requests] == (
        [((expected_role, "x"),)] * 2 if expected_role else []
    )
    assert (response.status_code, code.name) == ((200, "OK") if expected_role else (400, "INVALID_ARGUMENT"))
    assert expected_role or f"chat.{response.json()['error']['message']}" == details


async def test_unauthenticated_callers_hold_no_calls() -> None:
    """Anyone may check health, but watching it needs a key."""
    async with frontends(KEYS) as both:
        health = health_pb2_grpc.HealthStub(both.channel)
        assert (await health.Check(health_pb2.HealthCheckRequest(), timeout=PATIENCE_S)).status
        for call in (
            health.Watch(health_pb2.HealthCheckRequest(), timeout=PATIENCE_S),
            reflection_pb2_grpc.ServerReflectionStub(both.channel).ServerReflectionInfo(timeout=PATIENCE_S),
        ):
            assert await call.code() is grpc.StatusCode.UNAUTHENTICATED
        key = (("authorization", "Bearer alpha"),)
        watch = health.Watch(health_pb2.HealthCheckRequest(), metadata=key, timeout=PATIENCE_S)
        assert (await watch.read()).status
        watch.cancel()


MANY: dict[str, tuple[Any, Any]] = {
    "stop": (["a"], ["a"]),
    "stop_token_ids": ([1], [1]),
    "logit_bias": ({}, {}),
    "bad_words": (["a"], [common.TokenSequence(ids=[1])]),
}


@pytest.mark.parametrize("beyond", [1, 200_000])
@pytest.mark.parametrize("field", MANY)
async def test_items_are_counted_before_they_are_parsed(field: str, beyond: int) -> None:
    value, options = MANY[field]
    count = MAX_ITEMS[field] + beyond
    if field == "logit_bias":
        value, options = {str(token): 1.0 for token in range(count)}, dict.fromkeys(range(count), 1.0)
    else:
        value, options = value * count, options * count
    async with frontends() as both:
        status, message = await both.ask_http({"prompt": "x", field: value})
        sampling = common.SamplingOptions(**{field: options})
        code, details = await both.ask_grpc(generation.GenerateRequest(text="x", sampling=sampling))
    assert (status, code) == (400, grpc.StatusCode.INVALID_ARGUMENT)
    assert message == details == f"{field}: expected at most {MAX_ITEMS[field]} items, got {count}"
    assert not both.router.requests


async def test_messages_and_tokens_are_counted() -> None:
    chat = generation.Chat(messages=[generation.ChatMessage()] * 5000)
    tokens = generation.TokenIds(ids=[1] * 5000)
    async with frontends() as both:
        for message in (
            generation.GenerateRequest(chat=chat),
            generation.GenerateRequest(tokens=tokens),  # the model's context is 4096
            generation.GenerateRequest(resume=generation.Resume(prompt_token_ids=[1], committed_token_ids=[1] * 5000)),
            generation.GenerateRequest(
                text="x", sampling=common.SamplingOptions(bad_words=[common.TokenSequence(ids=[1] * 33)])
            ),
        ):
            code, details = await both.ask_grpc(message)
            assert (code, "at most" in details) == (grpc.StatusCode.INVALID_ARGUMENT, True)
        response = await both.http.post("/v1/chat/completions", json={"messages": [1] * 5000})
        assert response.json()["error"]["message"] == "messages: expected at most 4096 items, got 5000"
    assert not both.router.requests


@pytest.mark.parametrize("count", [1, 500, 1_000_000])
async def test_many_unknown_fields_are_rejected_cheaply(count: int) -> None:
    strange = generation.GenerateRequest.FromString(b"\x0a\x01x" + b"\xf8\x01\x01" * count)
    async with frontends() as both:
        code, details = await both.ask_grpc(strange)
        assert (code, "only fields of this version" in details) == (grpc.StatusCode.INVALID_ARGUMENT, True)
        body = {"prompt": "x"} | {f"x{i}": 1 for i in range(min(count, 200_000))}
        assert (await both.ask_http(body))[0] == 400


HUGE = "a" * 3_000_000
ECHOES: list[tuple[dict[str, Any], dict[str, Any]]] = [
    ({"stop": HUGE}, {"sampling": common.SamplingOptions(stop=[HUGE])}),
    ({"model": HUGE}, {"model": HUGE}),
    ({"speculation": {"drafter": HUGE}}, {"speculation": generation.SpeculationOptions(drafter=HUGE)}),
    ({HUGE: 1}, {"request_id": HUGE}),
    ({"logit_bias": {HUGE: 1}}, {"resume": generation.Resume(prompt_token_ids=[1], session_id=HUGE)}),
    ({"prompt": {HUGE: 1}}, {}),
    ({"prompt": [[HUGE], HUGE]}, {}),
    ({"n": HUGE}, {}),
    ({"guided_regex": HUGE}, {"sampling": common.SamplingOptions(grammar=common.Grammar(regex=HUGE))}),
    ({"response_format": {"type": HUGE}}, {}),
    ({"speculation": {HUGE: 1}}, {}),
    ({"prompt_embeds": HUGE}, {}),
]


@pytest.mark.parametrize(("fields", "message"), ECHOES, ids=[str(i) for i in range(len(ECHOES))])
async def test_an_error_quotes_only_an_excerpt(fields: dict[str, Any], message: dict[str, Any]) -> None:
    async with frontends() as both:
        response = await both.http.post("/v1/completions", json={"prompt": "x"} | fields)
        assert len(response.content) < 3 * MAX_DETAILS_CHARS
        if "resume" not in message:
            message = {"text": "x"} | message
        _, details = await both.ask_grpc(generation.GenerateRequest(**message))
        assert len(details) <= MAX_DETAILS_CHARS


@asynccontextmanager
async def all_handlers_finishing() -> AsyncIterator[None]:
    """On exit, wait until the tasks that began in the block have ended and can log nothing more."""
    gc.collect()
    num_idle_tasks = len(asyncio.all_tasks())  # gRPC replaces the task that accepts a call, so only the count recurs
    yield
    await until(lambda: len(asyncio.all_tasks()) <= num_idle_tasks, "the handlers to finish")
    gc.collect()  # a task logs an exception that nobody retrieved only when it is freed


@pytest.mark.parametrize("reset", [False, True])
@pytest.mark.parametrize("sent", ["half a head", "half a body", "all", "all, and reads"])
async def test_client_disconnects_log_no_error(sent: str, reset: bool, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    body = b'{"prompt": "x", "stream": true}'
    head = b"POST /v1/completions HTTP/1.1\r\nhost: here\r\ncontent-type: application/json\r\n"
    async with frontends(rounds=[Round("x" * 1000)] * 20, hold=True) as both, all_handlers_finishing():
        reader, writer = await asyncio.open_connection(*both.address)
        await until(lambda: both.http_connections, "the server to accept the connection")
        request = head + b"content-length: %d\r\n\r\n" % len(body) + body
        writer.write({"half a head": request[:30], "half a body": request[:-9]}.get(sent, request))
        if sent.startswith("all"):
            await bounded(both.router.asked.wait())
        if "reads" in sent:
            await bounded(reader.readline())
        if reset:
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.close()
        with suppress(ConnectionError):
            await writer.wait_closed()
        if sent.startswith("all"):
            await bounded(both.router.closed.wait())
        await until(lambda: not both.http_connections, "the server to notice the disconnect")
    assert not caplog.records


async def test_dropped_calls_log_no_error(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    async with frontends(rounds=[Round("x" * 1000)] * 20, hold=True) as both, all_handlers_finishing():
        call = both.grpc.Generate(generation.GenerateRequest(text="x"))
        await call.read()
        await both.channel.close()
        await bounded(both.router.closed.wait())
    assert not caplog.records
