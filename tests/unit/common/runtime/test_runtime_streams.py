"""When either direction of a bidirectional call ends, so does the other."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from paceline.common.runtime.worker.streams import RouterStream, reading
from paceline.common.types.errors import InvalidRequest, Overloaded

from tests.support.waiting import PATIENCE_S


class Aborted(Exception):
    """What grpc's context raises to end a call."""


class FakeContext:
    def __init__(self) -> None:
        self.code: grpc.StatusCode | None = None

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing: Any = ()) -> None:
        self.code = code
        raise Aborted(details)


class Responses(RouterStream):
    def _overflow(self, message: Any) -> None:
        self.failure = Overloaded("nobody reads", retry_after_s=1.0)
        self._unsent.get_nowait()
        self.close()


class Call:
    """A call whose requests are echoed until they end, fail or are no longer read."""

    def __init__(self, max_unsent: int = 8) -> None:
        self.context: Any = FakeContext()
        self.stream = Responses(max_unsent)
        self.requests: asyncio.Queue[str | Exception | None] = asyncio.Queue()
        self.reading = "not yet"

    async def responses(self) -> AsyncIterator[str]:
        async with reading(self._read(), self.stream, self.context):
            async for message in self.stream:
                yield message

    async def _read(self) -> None:
        self.reading = "under way"
        try:
            while (request := await self.requests.get()) is not None:
                if isinstance(request, Exception):
                    raise request
                self.stream.send(request)
        finally:
            self.reading = "over"


async def all_of(responses: AsyncIterator[str]) -> list[str]:
    async with asyncio.timeout(PATIENCE_S):
        return [response async for response in responses]


async def test_when_requests_end_what_is_queued_is_still_sent() -> None:
    call = Call()
    for request in ("a", "b", None):
        call.requests.put_nowait(request)
    assert await all_of(call.responses()) == ["a", "b"]
    assert (call.reading, call.context.code) == ("over", None)


async def test_reader_stops_when_responses_end() -> None:
    call = Call()
    call.requests.put_nowait("a")
    responses = call.responses()
    assert await anext(responses) == "a"
    assert call.reading == "under way"
    call.stream.close()
    assert await all_of(responses) == []
    assert (call.reading, call.context.code) == ("over", None)


async def test_a_request_that_is_refused_ends_the_call_by_name() -> None:
    call = Call()
    call.requests.put_nowait("a")
    call.requests.put_nowait(InvalidRequest("tasks", expected="a task", got="none"))
    with pytest.raises(Aborted, match="tasks: expected a task"):
        await all_of(call.responses())
    assert call.context.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_response_failure_aborts_the_call_with_its_status() -> None:
    call = Call(max_unsent=2)
    for request in ("a", "b", "c"):
        call.requests.put_nowait(request)
    with pytest.raises(Aborted, match="nobody reads"):
        await all_of(call.responses())
    assert (call.reading, call.context.code) == ("over", grpc.StatusCode.RESOURCE_EXHAUSTED)


async def test_a_disconnected_caller_is_no_longer_read() -> None:
    call = Call()
    call.requests.put_nowait("a")
    responses = call.responses()
    assert await anext(responses) == "a"
    await responses.aclose()  # type: ignore[attr-defined]
    assert (call.reading, call.context.code) == ("over", None)
