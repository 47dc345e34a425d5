"""Closing a stream, or cancelling its reader, ends a retry delay immediately."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest
from paceline_client import AsyncClient, RetryPolicy, StreamClosedError

from tests.support.waiting import FOREVER_S, bounded
from tests.unit.client.test_client_scripted import Act, FakeRouter, Server


@asynccontextmanager
async def stream_in_retry_delay(delay_s):
    """Yield a stream whose first call failed, the task that reads it, and the router."""
    router = FakeRouter(Act(tokens=3))
    delay_started = asyncio.Event()

    def no_jitter():
        delay_started.set()  # the jitter is drawn just before the delay
        return 1.0

    retry = RetryPolicy(first_delay_s=delay_s, max_delay_s=delay_s)
    async with Server(router) as server, AsyncClient(server.address, retry=retry, random=no_jitter) as client:
        stream = client.stream("Hello", timeout=4 * FOREVER_S)
        delay_started.clear()
        reader = asyncio.create_task(stream.result())
        await bounded(delay_started.wait())
        yield stream, reader, router


async def test_close_interrupts_the_retry_delay():
    async with stream_in_retry_delay(FOREVER_S) as (stream, reader, router):
        stream.close()
        with pytest.raises(StreamClosedError, match="after 3 tokens"):
            await bounded(reader)
        assert len(router.requests) == 1


async def test_cancelling_the_reader_interrupts_the_retry_delay():
    async with stream_in_retry_delay(FOREVER_S) as (_, reader, _):
        reader.cancel()
        await bounded(asyncio.wait([reader]))
        assert reader.cancelled()


async def test_open_stream_resumes_after_the_retry_delay():
    async with stream_in_retry_delay(0.01) as (stream, reader, _):
        await bounded(reader)
        assert stream.resumes == 1
