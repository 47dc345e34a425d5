"""Clients that stop sending or reading do not block others."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import pytest
from paceline.common.runtime.http.connections import ConnectionTracker, peer_of
from paceline.common.runtime.http.server import IDLE_TIMEOUT_S, SPARE_CONNECTIONS, HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.types import Receive, Scope, Send

from tests.support.waiting import POLL_S, bounded, until

ASK = b"GET / HTTP/1.1\r\nhost: here\r\n\r\n"
HEALTH = b"GET /healthz HTTP/1.1\r\nhost: here\r\n\r\n"

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Connect = Callable[[], Awaitable[Streams]]


async def hello(scope: Scope, receive: Receive, send: Send) -> None:
    await PlainTextResponse("hello")(scope, receive, send)


@asynccontextmanager
async def served(app: Any = hello, **limits: Any) -> AsyncIterator[Connect]:
    """Serve the application and yield a function that connects to it. All connections are closed on exit."""
    bound = shared_socket("127.0.0.1", 0)
    server = HttpServer(app, bound, grace_s=1, **limits)
    await server.start()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.stop)

        async def connect() -> Streams:
            reader, writer = await asyncio.open_connection(*bound.getsockname())
            stack.callback(writer.close)
            return reader, writer

        yield connect


async def status_line(request: bytes, connect: Connect) -> bytes:
    """Send a request on a new connection, and return the response's status line."""
    reader, writer = await connect()
    writer.write(request)
    return await bounded(reader.readline())


async def test_silent_connections_do_not_block_others() -> None:
    async with served(max_connections=80) as connect:
        silent = [await connect() for _ in range(200)]
        assert b"200" in await status_line(ASK, connect)
        assert await bounded(silent[0][0].read()) == b"", "the longest silent one gave way"


@pytest.mark.parametrize(
    "begun",
    [
        b"",
        b"G",
        b"GET / HTTP/1.1\r\nhost: here\r\nx: ",
        ASK + b"G",
        b"POST / HTTP/1.1\r\nhost: here\r\ncontent-length: 9000000\r\n\r\n{",
        b"POST / HTTP/1.1\r\nhost: here\r\ntransfer-encoding: chunked\r\n\r\n1\r\n{\r\n",
    ],
    ids=["nothing", "a byte", "half a head", "the next head", "half a body", "a chunk"],
)
async def test_incomplete_request_times_out(begun: bytes) -> None:
    """The timeout applies even while bytes keep arriving."""
    async with served(head_timeout_s=0.2) as connect:
        reader, writer = await connect()
        writer.write(begun)
        ended = asyncio.ensure_future(reader.read())
        while not ended.done():
            if begun:
                writer.write(b"1\r\n1\r\n" if b"chunked" in begun else b"1")
            await asyncio.sleep(0.02)
        assert ended.exception() is None or isinstance(ended.exception(), ConnectionError)


class SkippingLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock a test can put forward."""

    skipped_s = 0.0

    def time(self) -> float:
        return super().time() + self.skipped_s


def test_a_connection_may_idle_between_requests() -> None:
    head_timeout_s = IDLE_TIMEOUT_S / 2

    async def converse(loop: SkippingLoop) -> None:
        async with served(head_timeout_s=head_timeout_s) as connect:
            reader, writer = await connect()
            for body in (b"", b"{}"):
                writer.write(b"POST / HTTP/1.1\r\nhost: here\r\ncontent-length: %d\r\n\r\n" % len(body) + body)
                assert b"hello" in await bounded(reader.readuntil(b"hello"))
                loop.skipped_s += head_timeout_s
                await asyncio.sleep(POLL_S)  # timers fire in order, so any that were skipped come first
            writer.write(ASK)
            assert b"hello" in await bounded(reader.readuntil(b"hello"))

    with asyncio.Runner(loop_factory=SkippingLoop) as runner:
        runner.run(converse(runner.get_loop()))


@pytest.mark.parametrize(
    "begin",
    [
        b"GET / HTTP/1.1\r\nx: ",
        b"GET /",
        b"POST / HTTP/1.1\r\nhost: here\r\ntransfer-encoding: chunked\r\n\r\n0\r\nx: ",
        b"POST / HTTP/1.1\r\nhost: here\r\ntransfer-encoding: chunked\r\n\r\n1;",
    ],
    ids=["header", "path", "trailer", "chunk extension"],
)
async def test_request_heads_are_bounded(begin: bytes, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    async with served() as connect:
        _, writer = await connect()
        writer.write(begin)
        sent = 0
        with suppress(ConnectionError):
            while sent < 60:
                writer.write(b"a" * 2**20)
                await bounded(writer.drain())
                sent += 1
        assert sent < 30, "MB, what the sockets hold"
        assert b"200" in await status_line(ASK, connect)
    assert not caplog.records, "strangers write no log"


CHUNKED = b"transfer-encoding: chunked\r\n"
BODY = b"\r\n2\r\n{}\r\n0\r\n\r\n"


@pytest.mark.parametrize(
    "request_",
    [
        b"POST / HTTP/1.1\r\nhost: here\r\ncontent-length: 4\r\n" + CHUNKED + BODY,
        b"POST / HTTP/1.1\r\nhost: here\r\n" + CHUNKED + b"content-length: 12\r\n" + BODY,
        b"POST / HTTP/1.0\r\n" + CHUNKED + BODY,
        b"POST / HTTP/1.1\r\nhost: here\r\ncontent-length: 2\r\ncontent-length: 3\r\n\r\n{} ",
        b"POST / HTTP/1.1\r\nhost: here\r\ntransfer-encoding: gzip, chunked\r\n" + BODY,
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x02\x00",
    ],
    ids=["length, chunked", "chunked, length", "HTTP/1.0", "two lengths", "gzip", "no host", "TLS"],
)
async def test_ambiguous_framing_closes_the_connection(request_: bytes) -> None:
    async with served() as connect:
        reader, writer = await connect()
        writer.write(request_ + ASK)
        response = await bounded(reader.read())
    assert response.startswith(b"HTTP/1.1 400 Bad Request\r\n")
    assert response.count(b"HTTP/1.1 ") == 1
    head, _, body = response.partition(b"\r\n\r\n")
    assert b"connection: close" in head.lower()
    assert json.loads(body)["error"]["type"] == "invalid_request_error"


@pytest.mark.parametrize(
    ("target", "seen"),
    [
        (b"/a%20b?c", ("/a b", "here")),
        (b"http://there/a%20b?c", ("/a b", "there")),
        (b"HTTP://there:80", ("/", "there:80")),
        (b"/http://there/a", ("/http://there/a", "here")),
    ],
)
async def test_absolute_form_target_uses_its_own_host(target: bytes, seen: tuple[str, str]) -> None:
    asked: list[tuple[str, str | None]] = []

    async def note(scope: Scope, receive: Receive, send: Send) -> None:
        asked.append((scope["path"], Headers(scope=scope).get("host")))
        await hello(scope, receive, send)

    async with served(note) as connect:
        assert b"200" in await status_line(b"GET " + target + b" HTTP/1.1\r\nhost: here\r\n\r\n", connect)
    assert asked == [seen]


async def test_slow_reader_is_disconnected() -> None:
    gone = asyncio.Event()

    async def endless(scope: Scope, receive: Receive, send: Send) -> None:
        async def write() -> None:
            await send({"type": "http.response.start", "status": 200, "headers": []})
            while True:
                await send({"type": "http.response.body", "body": b"a" * 2**20, "more_body": True})

        writing = asyncio.ensure_future(write())
        while (await receive())["type"] != "http.disconnect":
            pass
        writing.cancel()
        gone.set()

    async with served(endless, slow_reader_s=0.2) as connect:
        _, writer = await connect()
        writer.write(ASK)
        await bounded(gone.wait())


async def test_health_checks_work_at_the_connection_limit() -> None:
    asked, over = 0, asyncio.Event()

    async def busy(scope: Scope, receive: Receive, send: Send) -> None:
        nonlocal asked
        if scope["path"] == "/":
            asked += 1
            await over.wait()
        await hello(scope, receive, send)

    async with served(busy, max_connections=SPARE_CONNECTIONS + 3) as connect:
        for _ in range(3):
            (await connect())[1].write(ASK)
        await until(lambda: asked == 3)
        assert b"429" in await status_line(ASK, connect)
        assert b"200" in await status_line(HEALTH, connect)
        over.set()


class Peer:
    """A fake connection for the eviction policy."""

    def __init__(self, peer: str, closed: list[Any]) -> None:
        self.peer, self.transport = peer, SimpleNamespace(abort=lambda: closed.append(self))


def connection_of(peer: str, closed: list[Any]) -> Any:
    return Peer(peer, closed)


def test_peer_with_the_most_connections_is_evicted() -> None:
    closed: list[Any] = []
    crowd = ConnectionTracker(max_connections=10, max_waiting_per_peer=8)
    few, many = [[connection_of(peer, closed) for _ in range(count)] for peer, count in (("a", 3), ("b", 7))]
    for connection in (*few, *many):
        crowd.wait(connection)
    crowd.mark_active(many[0])
    assert not closed
    for peer in "cd":
        crowd.wait(connection_of(peer, closed))
    assert closed == many[1:3], "its longest waiting ones, and none that is being answered"
    for _ in range(20):
        crowd.wait(connection_of("b", closed))
    assert not set(closed) & {*few, many[0]}


@pytest.mark.parametrize(
    ("address", "peer"),
    [
        ("127.0.0.1", "loopback"),
        ("127.9.8.7", "loopback"),
        ("::1", "loopback"),
        ("::ffff:127.0.0.1", "loopback"),
        ("192.0.2.1", "192.0.2.1"),
        ("::ffff:192.0.2.1", "192.0.2.1"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("2001:db8:1:2::", "2001:db8:1:2::/64"),
        ("fe80::1%eth0", "fe80::/64"),
        ("", ""),
    ],
)
def test_many_addresses_can_be_one_peer(address: str, peer: str) -> None:
    assert peer_of(address) == peer
