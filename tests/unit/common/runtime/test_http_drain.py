"""A draining HTTP server ends each connection at a point where its client loses no request."""

import asyncio
from dataclasses import dataclass, field

import pytest
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket

from tests.support.waiting import FOREVER_S, bounded

END = b"0\r\n\r\n"
CLOSE = b"connection: close\r\n"


@dataclass
class Served:
    """One connection to an application whose responses wait before their head (/late) or their end (/stream)."""

    server: HttpServer = field(init=False)
    reader: asyncio.StreamReader = field(init=False)
    writer: asyncio.StreamWriter = field(init=False)
    asked: asyncio.Event = field(default_factory=asyncio.Event)
    released: asyncio.Event = field(default_factory=asyncio.Event)

    async def app(self, scope, receive, send):
        self.asked.set()
        if scope["path"] == "/late":
            await self.released.wait()
        await send({"type": "http.response.start", "status": 200})
        if scope["path"] == "/stream":
            await self.released.wait()
        await send({"type": "http.response.body", "body": b"hello"})

    def ask(self, path=b"/"):
        self.writer.write(b"GET %b HTTP/1.1\r\nhost: here\r\n\r\n" % path)

    async def response(self):
        return (await bounded(self.reader.readuntil(b"hello\r\n" + END))).lower()

    async def drain(self, linger_s=FOREVER_S):
        task = asyncio.create_task(self.server.drain(linger_s))
        await asyncio.sleep(0)
        return task

    async def assert_last_response(self, draining):
        assert (await self.response()).count(CLOSE) == 1
        assert await bounded(self.reader.read()) == b""
        await bounded(draining)


@pytest.fixture
async def served():
    served, bound = Served(), shared_socket("127.0.0.1", 0)
    served.server = HttpServer(served.app, bound, grace_s=1)
    await served.server.start()
    served.reader, served.writer = await asyncio.open_connection(*bound.getsockname())
    served.ask()
    assert CLOSE not in await served.response()
    served.asked.clear()
    yield served
    served.writer.close()
    await served.server.stop()


async def test_an_idle_connection_serves_one_more_request(served):
    draining = await served.drain()
    served.ask()
    await served.assert_last_response(draining)


async def test_a_response_that_has_not_begun_announces_the_close(served):
    served.ask(b"/late")
    await bounded(served.asked.wait())
    draining = await served.drain(linger_s=0)
    served.released.set()
    await served.assert_last_response(draining)


async def test_a_stream_that_began_earlier_is_followed_by_one_more_request(served):
    served.ask(b"/stream")
    await bounded(served.asked.wait())
    draining = await served.drain()
    served.released.set()
    assert CLOSE not in await served.response()
    served.ask()
    await served.assert_last_response(draining)


async def test_an_unread_body_does_not_reset_the_connection(served):
    draining = await served.drain()
    served.writer.write(b"POST / HTTP/1.1\r\nhost: here\r\ncontent-length: 4\r\n\r\n")
    assert CLOSE not in await served.response()
    served.writer.write(b"body")
    served.ask()
    await served.assert_last_response(draining)


async def test_a_connection_that_stays_idle_is_closed(served):
    await bounded(await served.drain(linger_s=0.01))
    assert await bounded(served.reader.read()) == b""
