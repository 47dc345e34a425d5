"""Sends generated requests to a running cluster and classifies the responses."""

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
from paceline.common.runtime.rpc.trust import OPEN, Trust

from bench.lib.progress import Step
from tests.acceptance.hostile.payloads import (
    AfterSend,
    Endpoint,
    GrpcCall,
    GrpcRequest,
    RawRequest,
    Request,
    abbreviate,
)

DEADLINE_S = 60.0
"""The benchmark's limit: every request must end within this time, however malformed it is."""
HANG = "did not end within the deadline"
_RESPONSE_WAIT_S = 0.5  # the wait for responses before a request stream is closed; some rounds rightly get none
_MAX_MESSAGES = 64  # the client disconnects after this many, since a mutation may have removed the token limit
_MAX_IN_FLIGHT = 256
_KEPT_BYTES = 4096  # kept from each end of an HTTP response
_FAILURE_KEY_CHARS = 160  # failures are grouped by this many characters, with numbers masked
_MAX_FAILURE_GROUPS = 25
_ERROR_PARAM = re.compile(rb'"param":"([^"]*)"')
_INTERNAL_ERROR_CODE = b'"internal_error"'
_SERVER_ERROR_CODES = {grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN, grpc.StatusCode.DATA_LOSS}
_TIMEOUT_CODES = {grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED}
_WRITE_RACE = "Internal error from Core"  # reported by the client's grpc.aio if a call ends during a write


@dataclass(frozen=True, slots=True)
class ClusterEndpoints:
    addresses: dict[Endpoint, tuple[str, ...]]
    """The ``host:port`` of every process, by endpoint."""
    trust: Trust = OPEN
    """The credentials that workers require."""


@dataclass(frozen=True, slots=True)
class RequestResult:
    index: int
    status: str
    """The status and the field that it names, or how the request ended."""
    failure: str = ""
    """The server's misbehaviour. Empty if there was none; rejecting a request is not a failure."""
    duration_s: float = 0.0


def describe_failures(results: Iterable[RequestResult], request_at: Callable[[int], Request]) -> Iterator[str]:
    """Describe each distinct failure, the most frequent first, with its count and a request that causes it."""
    groups: dict[str, list[RequestResult]] = {}
    for result in results:
        if result.failure:
            groups.setdefault(re.sub(r"\d+", "…", result.failure)[:_FAILURE_KEY_CHARS], []).append(result)
    for group in sorted(groups.values(), key=len, reverse=True)[:_MAX_FAILURE_GROUPS]:
        first = group[0]
        yield f"{len(group)} ×, such as --only {first.index}: {request_at(first.index)}\n    got {first.failure}"


class Sender:
    """Sends requests to one cluster. Leaving ``async with`` waits until all of them have ended."""

    def __init__(self, endpoints: ClusterEndpoints, deadline_s: float = DEADLINE_S) -> None:
        self._endpoints = endpoints
        self._deadline_s = deadline_s
        self._channels: dict[tuple[str, bool], grpc.aio.Channel] = {}
        self._exit_stack = AsyncExitStack()
        self._slots = asyncio.Semaphore(_MAX_IN_FLIGHT)
        self._in_flight = asyncio.TaskGroup()

    async def __aenter__(self) -> Self:
        await self._in_flight.__aenter__()
        return self

    async def __aexit__(self, *exc_info: Any) -> None:
        async with self._exit_stack:
            await self._in_flight.__aexit__(*exc_info)

    async def send_all(
        self,
        requests: Iterable[tuple[int, Request]],
        results: list[RequestResult],
        *,
        rate: float = math.inf,
        on_done: Step = lambda: None,
    ) -> None:
        """Send indexed requests at up to ``rate`` per second, and append to ``results`` as they end.

        Returns once all have been started, so that slow requests do not delay the next batch.
        """

        async def send_one(index: int, request: Request) -> None:
            try:
                results.append(await self.send(index, request))
            finally:
                self._slots.release()
                on_done()

        started_at = time.perf_counter()
        for position, (index, request) in enumerate(requests):
            await self._slots.acquire()
            await asyncio.sleep(started_at + position / rate - time.perf_counter())
            self._in_flight.create_task(send_one(index, request))

    async def send(self, index: int, request: Request) -> RequestResult:
        started_at = time.perf_counter()
        addresses = self._endpoints.addresses[request.endpoint]
        address = addresses[index % len(addresses)]
        try:
            async with asyncio.timeout(self._deadline_s):
                if isinstance(request, RawRequest):
                    status, failure = await _send_raw(address, request)
                else:
                    status, failure = await self._send_grpc(address, request)
        except TimeoutError:
            status, failure = "hang", HANG
        except asyncio.CancelledError:  # grpc.aio also raises this when it abandons a call itself
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            status, failure = "abandoned", ""
        return RequestResult(index, status, failure, time.perf_counter() - started_at)

    async def _send_grpc(self, address: str, request: GrpcRequest) -> tuple[str, str]:
        """Make the calls. Return their statuses and their failures."""
        to_router = request.endpoint is Endpoint.GRPC
        key = address, request.authenticated
        if key not in self._channels:
            trust = self._endpoints.trust if request.authenticated and not to_router else OPEN
            self._channels[key] = await self._exit_stack.enter_async_context(trust.channel(address))
        statuses = []
        failures = []
        for call in request.calls:
            code, details = await _make_call(self._channels[key], call, self._deadline_s)
            if details == _WRITE_RACE:
                statuses.append("ended early")
                continue
            field, is_validation_error, _ = details.partition(": expected ")
            statuses.append(f"{code.name} {field}" if is_validation_error else code.name)
            # A worker may redirect a caller with UNAVAILABLE. From the router, it means that all workers are lost.
            workers_lost = code is grpc.StatusCode.UNAVAILABLE and to_router
            timed_out = code in _TIMEOUT_CODES and not call.ended_by_client
            if workers_lost or timed_out or code in _SERVER_ERROR_CODES:
                failures.append(f"{call.method}: {code.name} {abbreviate(details)}")
        return ", ".join(statuses), "; ".join(failures)


async def _make_call(channel: grpc.aio.Channel, call: GrpcCall, deadline_s: float) -> tuple[grpc.StatusCode, str]:
    """Make a call and read until it ends or the client disconnects. Return its status code and details."""
    received = asyncio.Semaphore(0)
    method: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(call.method)
    # Passing empty metadata would replace the channel's.
    extra: dict[str, Any] = {"metadata": grpc.aio.Metadata(*call.metadata)} if call.metadata else {}
    rpc = method(_request_stream(call, received), timeout=call.timeout_s or deadline_s, **extra)
    max_messages = {AfterSend.DISCONNECT: 0, AfterSend.DISCONNECT_MID_RESPONSE: 1}.get(call.after_send, _MAX_MESSAGES)
    with contextlib.suppress(grpc.aio.AioRpcError):
        for _ in range(max_messages):
            if await rpc.read() is grpc.aio.EOF:
                return await rpc.code(), await rpc.details() or ""
            received.release()
        await asyncio.sleep(0)  # lets the call start before it is cancelled
        rpc.cancel()
        return grpc.StatusCode.OK, ""
    return await rpc.code(), await rpc.details() or ""


async def _request_stream(call: GrpcCall, received: asyncio.Semaphore) -> AsyncIterator[bytes]:
    """Yield the call's messages, then keep the stream open until the awaited responses arrive or time out."""
    for message in call.messages:
        yield message
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_RESPONSE_WAIT_S):
            for _ in range(call.num_awaited):
                await received.acquire()


async def _send_raw(address: str, request: RawRequest) -> tuple[str, str]:
    """Send the request on a new connection. Return its status and its failure."""
    host, _, port = address.rpartition(":")
    try:
        reader, writer = await asyncio.open_connection(host, int(port))
    except OSError as error:
        return "refused", f"failed to connect: {error}"
    reading = asyncio.create_task(_read(reader, to_end=request.after_send is not AfterSend.DISCONNECT_MID_RESPONSE))
    try:
        await _write(writer, request)
        if request.after_send is AfterSend.DISCONNECT:
            return "disconnected", ""
        return classify_response(request, await reading)
    finally:
        reading.cancel()
        writer.transport.abort()


async def _write(writer: asyncio.StreamWriter, request: RawRequest) -> None:
    with contextlib.suppress(OSError):  # the server may close the connection early
        for part in request.parts:
            if isinstance(part, bytes):
                writer.write(part)
                await writer.drain()
            else:
                await asyncio.sleep(part)
        if request.after_send is AfterSend.HALF_CLOSE:
            writer.write_eof()


async def _read(reader: asyncio.StreamReader, *, to_end: bool) -> bytes:
    """Read a response, dropping the middle of a long one."""
    response = b""
    with contextlib.suppress(OSError):
        while chunk := await reader.read(1 << 16):
            response += chunk
            if len(response) > 2 * _KEPT_BYTES:
                response = response[:_KEPT_BYTES] + response[-_KEPT_BYTES:]
            if not to_end:
                break
    return response


def classify_response(request: RawRequest, response: bytes) -> tuple[str, str]:
    """Return the status and the failure of a raw response. gRPC endpoints may respond in any way."""
    if request.endpoint is not Endpoint.HTTP:
        return "closed", ""
    code = response[9:12].decode("latin-1") if response.startswith(b"HTTP/1.") else ""
    if not code:
        return "closed", "no response" if request.well_formed else ""
    expected_timeout = code == "504" and not request.well_formed
    # A stream reports an internal error in an event, after its status of 200.
    failed = (code.startswith("5") and not expected_timeout) or _INTERNAL_ERROR_CODE in response
    _, _, body = response.partition(b"\r\n\r\n")
    param = _ERROR_PARAM.search(body)
    status = f"{code} {param[1].decode(errors='replace')}" if param else code
    return status, abbreviate(f"{code}: {body!r}") if failed else ""
