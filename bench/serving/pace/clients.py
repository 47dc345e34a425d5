"""The ways to send a load. The client shares the services' cores, so it parses responses only after the timing."""

import asyncio
import io
import json
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from paceline_client import AsyncClient

from bench.serving.pace.clusters import Endpoint

_CONTENT = re.compile(rb'"content": ?"[^"]')


class Answer(NamedTuple):
    text: str
    num_tokens: int
    first_token_s: float


Request = Mapping[str, Any]
Send = Callable[[Request], Awaitable[Callable[[], Answer]]]  # its result parses the response
Connect = Callable[[Endpoint], AbstractAsyncContextManager[Send]]


class _Collector(asyncio.Protocol):
    def __init__(self) -> None:
        self.received = bytearray()
        self.first_token_at = 0.0
        self.closed = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self.received += data
        if not self.first_token_at and _CONTENT.search(self.received):
            self.first_token_at = time.perf_counter()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()


def parse_stream(response: bytes) -> tuple[str, int]:
    """Return the text and token count of a raw, chunked HTTP response. Raises RuntimeError unless it is complete."""
    head, _, rest = response.partition(b"\r\n\r\n")
    if not head.startswith(b"HTTP/1.1 200"):
        raise RuntimeError(f"a request failed with {response[:1000]!r}")
    chunks, body = io.BytesIO(rest), bytearray()
    while size := int(chunks.readline() or b"0", 16):
        body += chunks.read(size)
        chunks.readline()
    events = [json.loads(line.removeprefix(b"data: ")) for line in body.splitlines() if line.startswith(b"data: {")]
    if not (events and events[-1].get("usage")):
        raise RuntimeError(f"a stream ended early, with {response[-500:]!r}")
    text = "".join(choice["delta"].get("content") or "" for event in events for choice in event["choices"])
    return text, events[-1]["usage"]["completion_tokens"]


@asynccontextmanager
async def http_chats(endpoint: Endpoint) -> AsyncIterator[Send]:
    url = urlsplit(endpoint.http_url)
    headers = {"Host": url.netloc, "Content-Type": "application/json", "Connection": "close"}
    head = "POST /v1/chat/completions HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items())

    async def send(request: Request) -> Callable[[], Answer]:
        body = json.dumps({**request, "stream": True, "stream_options": {"include_usage": True}})
        loop = asyncio.get_running_loop()
        transport, collector = await loop.create_connection(_Collector, str(url.hostname), url.port or 80)
        try:
            started = time.perf_counter()
            transport.write(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
            await collector.closed.wait()
        finally:
            transport.close()
        return lambda: Answer(*parse_stream(bytes(collector.received)), collector.first_token_at - started)

    yield send


@asynccontextmanager
async def sdk_chats(endpoint: Endpoint) -> AsyncIterator[Send]:
    async def send(request: Request) -> Callable[[], Answer]:
        started = time.perf_counter()
        first_token_s = 0.0
        async with client.chat_stream(**request) as stream:
            async for _ in stream:
                first_token_s = first_token_s or time.perf_counter() - started
            generation = await stream.result()
        return lambda: Answer(generation.text, generation.usage.completion_tokens, first_token_s)

    async with AsyncClient(endpoint.address) as client:
        await client.models()  # connects
        yield send


@asynccontextmanager
async def sdk_completions(endpoint: Endpoint) -> AsyncIterator[Send]:
    """Unstreamed, so the first token arrives with the last."""

    async def send(request: Request) -> Callable[[], Answer]:
        started = time.perf_counter()
        generation = await client.generate(**request)
        seconds = time.perf_counter() - started
        return lambda: Answer(generation.text, generation.usage.completion_tokens, seconds)

    async with AsyncClient(endpoint.address) as client:
        await client.models()
        yield send


CHAT_APIS: dict[str, Connect] = {"HTTP": http_chats, "SDK": sdk_chats}


def greedy_chat(seed: int, num_tokens: int) -> Request:
    messages = [{"role": "user", "content": f"Question {seed}: how does a paceline work?"}]
    return {"messages": messages, "max_tokens": num_tokens, "temperature": 0, "seed": seed, "ignore_eos": True}
