"""Sending requests to a running fleet, and judging what comes back."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any, Self

import grpc
from paceline.runtime.trust import OPEN, Trust

from bench.lib.progress import Step
from tests.acceptance.hostile.sent import Call, Calls, Door, Ending, Octets, Sent, short

DEADLINE_S = 60.0
"""Every request has an end by then, whatever it is."""
HANG = "no end within the deadline"
_ANSWER_S = 0.5  # a round that was asked for is awaited so long before its stream is ended: some get no answer, rightly
_ENOUGH = 64  # messages after which a client hangs up: a field that got lost can ask for a long answer
_MAX_OPEN = 256
_KEPT_BYTES = 4096
_KIND_CHARS = 160  # of a fault, without its numbers
_MAX_KINDS = 25
_FIELD = re.compile(rb'"param":"([^"]*)"')
_BUG = b'"internal_error"'
_NEVER_MEANT = {grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN, grpc.StatusCode.DATA_LOSS}
_TIMED_OUT = {grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED}
_RACE = "Internal error from Core"  # what the client's own grpc.aio says if a call ends while it is being written to


@dataclass(frozen=True, slots=True)
class Fleet:
    """Where everything listens."""

    addresses: dict[Door, tuple[str, ...]]
    """host:port by door."""
    trust: Trust = OPEN
    """What workers want to see before they listen."""


@dataclass(frozen=True, slots=True)
class Came:
    """What came back of a request."""

    number: int
    told: str
    """In a few words: a status and the field it names, or how it ended."""
    fault: str = ""
    """What must not be; empty if all is well."""
    seconds: float = 0.0


def distinct_faults(came: Iterable[Came], sent: Callable[[int], Sent]) -> Iterator[str]:
    """A line for each kind of fault, the most frequent first: how often, a request that brings it about, what came.

    Args:
        sent: the request of a number.
    """
    kinds: dict[str, list[Came]] = {}
    for each in came:
        if each.fault:
            kinds.setdefault(re.sub(r"\d+", "…", each.fault)[:_KIND_CHARS], []).append(each)
    for found in sorted(kinds.values(), key=len, reverse=True)[:_MAX_KINDS]:
        number = found[0].number
        yield f"{len(found)} ×, such as --only {number}: {sent(number)}\n    came {found[0].fault}"


class Sender:
    """Sends to one fleet. ``async with`` waits for the end of everything that was sent."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._channels: dict[tuple[str, bool], grpc.aio.Channel] = {}
        self._open = AsyncExitStack()
        self._places = asyncio.Semaphore(_MAX_OPEN)
        self._under_way = asyncio.TaskGroup()

    async def __aenter__(self) -> Self:
        await self._under_way.__aenter__()
        return self

    async def __aexit__(self, *error: Any) -> None:
        async with self._open:
            await self._under_way.__aexit__(*error)

    async def send_all(
        self,
        requests: Iterable[tuple[int, Sent]],
        came: list[Came],
        *,
        rate: float = math.inf,
        done: Step = lambda: None,
    ) -> None:
        """Send numbered requests, so many a second if they don't pile up.

        Returns once all are on their way: slow ones keep nobody waiting. What comes back goes into ``came``.
        """

        async def one(number: int, sent: Sent) -> None:
            try:
                came.append(await self.send(number, sent))
            finally:
                self._places.release()
                done()

        began = time.perf_counter()
        for place, (number, sent) in enumerate(requests):
            await self._places.acquire()
            await asyncio.sleep(began + place / rate - time.perf_counter())
            self._under_way.create_task(one(number, sent))

    async def send(self, number: int, sent: Sent) -> Came:
        """Send a request, and see how it ends."""
        started = time.perf_counter()
        addresses = self._fleet.addresses[sent.door]
        address = addresses[number % len(addresses)]
        try:
            async with asyncio.timeout(DEADLINE_S):
                if isinstance(sent, Octets):
                    told, fault = await _exchanged(address, sent)
                else:
                    told, fault = await self._called(address, sent)
        except TimeoutError:
            told, fault = "hang", HANG
        except asyncio.CancelledError:  # also how grpc.aio says that it has given up a call of its own accord
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            told, fault = "abandoned", ""
        return Came(number, told, fault, time.perf_counter() - started)

    async def _called(self, address: str, sent: Calls) -> tuple[str, str]:
        """What calls were told, and the faults in it."""
        trust = self._fleet.trust if sent.known and sent.door is not Door.GRPC else OPEN
        key = address, sent.known
        if key not in self._channels:
            self._channels[key] = await self._open.enter_async_context(trust.channel(address))
        told, faults = [], []
        for call in sent.calls:
            code, details = await _ended(self._channels[key], call)
            field, refused, _ = details.partition(": expected ")
            told.append("ended early" if details == _RACE else f"{code.name} {field}" if refused else code.name)
            # A worker may say that it is the wrong one; at the front door it means that all are lost.
            lost = code is grpc.StatusCode.UNAVAILABLE and sent.door is Door.GRPC
            if (lost or code in _NEVER_MEANT or (code in _TIMED_OUT and not call.leaves)) and details != _RACE:
                faults.append(f"{call.method}: {code.name} {short(details)}")
        return ", ".join(told), "; ".join(faults)


async def _ended(channel: grpc.aio.Channel, call: Call) -> tuple[grpc.StatusCode, str]:
    """Make a call and listen until it is over, or the client has had enough."""
    heard = asyncio.Semaphore(0)
    method: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(call.method)
    more: dict[str, Any] = (
        {"metadata": grpc.aio.Metadata(*call.metadata)} if call.metadata else {}
    )  # none would replace the channel's
    rpc = method(_spoken(call, heard), timeout=call.timeout_s or DEADLINE_S, **more)
    enough = {Ending.LEAVE: 0, Ending.LEAVE_LATER: 1}.get(call.ending, _ENOUGH)
    with contextlib.suppress(grpc.aio.AioRpcError):
        for _ in range(enough):
            if await rpc.read() is grpc.aio.EOF:
                return await rpc.code(), await rpc.details() or ""
            heard.release()
        await asyncio.sleep(0)  # so that it begins at all
        rpc.cancel()
        return grpc.StatusCode.OK, ""
    return await rpc.code(), await rpc.details() or ""


async def _spoken(call: Call, heard: asyncio.Semaphore) -> AsyncIterator[bytes]:
    """The messages of a call, which the client ends when it has heard the answers it awaits, or none come."""
    for message in call.sent:
        yield message
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_ANSWER_S):
            for _ in range(call.answers):
                await heard.acquire()


async def _exchanged(address: str, sent: Octets) -> tuple[str, str]:
    """What came over a connection, and the fault in it."""
    host, _, port = address.rpartition(":")
    try:
        reader, writer = await asyncio.open_connection(host, int(port))
    except OSError as error:
        return "refused", f"no connection: {error}"
    reading = asyncio.create_task(_read(reader, to_end=sent.ending is not Ending.LEAVE_LATER))
    try:
        await _write(writer, sent)
        return ("left", "") if sent.ending is Ending.LEAVE else _judged(sent, await reading)
    finally:
        reading.cancel()
        writer.transport.abort()


async def _write(writer: asyncio.StreamWriter, sent: Octets) -> None:
    with contextlib.suppress(OSError):  # the other side may have heard enough
        for part in sent.parts:
            if isinstance(part, bytes):
                writer.write(part)
                await writer.drain()
            else:
                await asyncio.sleep(part)
        if sent.ending is Ending.HALF_CLOSE:
            writer.write_eof()


async def _read(reader: asyncio.StreamReader, *, to_end: bool) -> bytes:
    """The beginning and the end of what comes."""
    out = b""
    with contextlib.suppress(OSError):
        while more := await reader.read(1 << 16):
            out += more
            if len(out) > 2 * _KEPT_BYTES:
                out = out[:_KEPT_BYTES] + out[-_KEPT_BYTES:]
            if not to_end:
                break
    return out


def _judged(sent: Octets, answer: bytes) -> tuple[str, str]:
    """What an HTTP answer says, and the fault in it; from other doors anything will do."""
    if sent.door is not Door.HTTP:
        return "closed", ""
    status = answer[9:12].decode("latin-1") if answer.startswith(b"HTTP/1.") else ""
    if not status:
        return "closed", "no answer" if sent.whole else ""
    late = status == "504" and not sent.whole
    wrong = (status.startswith("5") and not late) or _BUG in answer
    _, _, content = answer.partition(b"\r\n\r\n")
    field = _FIELD.search(content)
    told = f"{status} {field[1].decode(errors='replace')}" if field else status
    return told, short(f"{status}: {content!r}") if wrong else ""
