"""A link reconnects after any failure."""

import asyncio
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc
import pytest
from paceline.common.runtime.rpc.trust import OPEN
from paceline.common.types import wire
from paceline.common.types.workers import DraftInfo, Side
from paceline.discovery.links import Info, Link, Task
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as pb

from tests.support.waiting import bounded


async def forever() -> Any:
    await asyncio.Event().wait()


@dataclass
class Call:
    """A Rounds stream with scripted reads and writes."""

    reading: Callable[[], Any] = forever
    writing: Callable[[], Any] = forever

    async def read(self) -> Any:
        return await self.reading()

    async def write(self, message: Any) -> None:
        await self.writing()

    def cancel(self) -> None:
        pass


@dataclass
class Adapter:
    """The first connection's call fails, and later calls stay idle."""

    first: Call
    encode_error: Exception | None = None
    side: Side = Side.DRAFT
    calls: int = 0

    def stub(self, channel: grpc.aio.Channel) -> Any:
        return self

    def Rounds(self) -> Call:  # noqa: N802 - the stub's
        self.calls += 1
        return self.first if self.calls == 1 else Call()

    async def handshake(self, stub: Any, timeout_s: float) -> Info:
        return DraftInfo("here", (), "")

    def encode(self, router_id: str, tasks: Sequence[Task]) -> Any:
        if self.encode_error is not None:
            raise self.encode_error
        return pb.DraftBatch(router_id=router_id)

    def receive(self, address: str, message: Any, start: float) -> int:
        return 1


@dataclass
class Listener:
    ups: asyncio.Queue[str] = field(default_factory=asyncio.Queue)
    downs: int = 0

    def up(self, side: Side, address: str, info: Info, router_id: str) -> None:
        self.ups.put_nowait(router_id)

    def draining(self, side: Side, address: str) -> None:
        pass

    def down(self, side: Side, address: str) -> None:
        self.downs += 1

    def record_encode_time(self, start: float) -> None:
        pass


def failing(error: BaseException) -> Callable[[], Any]:
    async def fail() -> None:
        raise error

    return fail


def task() -> Task:
    fence = common.Fence(session_id="s", prefix_digest=bytes(8))
    return wire.from_draft_task(pb.DraftTask(fence=fence))


LOSSES = {
    "the reader is cancelled by grpc": Adapter(Call(reading=failing(asyncio.CancelledError()))),
    "a write after the call has ended": Adapter(Call(writing=failing(asyncio.InvalidStateError("finished")))),
    "a write that is cancelled by grpc": Adapter(Call(writing=failing(asyncio.CancelledError()))),
    "an error inside grpc": Adapter(Call(writing=failing(grpc.aio.InternalError("core")))),
    "the stream ends": Adapter(Call(reading=lambda: asyncio.sleep(0, grpc.aio.EOF))),
    "a bug of ours": Adapter(Call(), encode_error=KeyError("bug")),
}


@pytest.mark.parametrize("what", LOSSES)
async def test_a_link_reconnects_after(what: str, dead_address: str, caplog: pytest.LogCaptureFixture) -> None:
    adapter, listener = LOSSES[what], Listener()
    link: Link[Any] = Link(
        dead_address,
        adapter,
        listener,
        connect=OPEN.channel,
        router_id="r",
        retry_max_s=0.1,
        rng=random.Random(1),
        perf=time.perf_counter,
    )
    link.start()
    try:
        assert await bounded(listener.ups.get()) == "r.1"
        link.put([task()])
        assert await bounded(listener.ups.get()) == "r.2"
        assert (listener.downs, link.counters.losses) == (1, 1)
        assert ("internal error" in caplog.text) == (what == "a bug of ours")
    finally:
        await link.close()
