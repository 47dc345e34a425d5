"""Streams context features to draft workers, over one gRPC stream per worker that needs them."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from paceline.common.runtime.rpc.calls import readable
from paceline.common.runtime.rpc.trust import Connect
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.errors import PacelineError
from paceline.common.types.wire import from_want, to_chunk
from paceline.v1.draft_pb2_grpc import DraftServiceStub
from paceline.verifier.feeds import FeatureFeeds, FeatureRange

log = logging.getLogger(__name__)

MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 2.0
STABLE_STREAM_S = 5.0  # a stream that lasts this long resets the backoff
IDLE_TIMEOUT_S = 60.0
WRITE_TIMEOUT_S = 10.0
_STREAM_ERRORS = (asyncio.InvalidStateError, grpc.aio.BaseError, OSError, TimeoutError)


class FeatureSender:
    """Performs the I/O for ``FeatureFeeds``. ``read`` returns a range's features, or None if they are missing."""

    def __init__(
        self, feeds: FeatureFeeds, read: Callable[[FeatureRange], Awaitable[bytes | None]], *, connect: Connect
    ) -> None:
        self._feeds = feeds
        self._read = read
        self._connect = connect
        self._has_new_address = asyncio.Event()
        self._wake_events: dict[str, asyncio.Event] = {}

    def wake(self) -> None:
        """Check for features to send, after rounds were submitted or a step finished."""
        addresses = self._feeds.addresses
        if not addresses:
            return
        if addresses - self._wake_events.keys():
            self._has_new_address.set()
        for wake in self._wake_events.values():
            wake.set()

    def close(self) -> None:
        pass  # cancelling run() closes the streams

    async def run(self) -> None:
        streams: dict[str, asyncio.Task[None]] = {}
        try:
            while True:
                await self._has_new_address.wait()
                self._has_new_address.clear()
                streams = {address: task for address, task in streams.items() if not task.done()}
                for address in self._feeds.addresses - streams.keys():
                    streams[address] = asyncio.create_task(self._maintain_stream(address))
        finally:
            await cancel_and_wait(*streams.values())

    async def _maintain_stream(self, address: str) -> None:
        """Keep a stream to a draft worker open while it needs features, reconnecting with backoff."""
        backoff_s = MIN_BACKOFF_S
        clock = asyncio.get_running_loop().time
        wake = self._wake_events[address] = asyncio.Event()
        try:
            while address in self._feeds.addresses:
                started_s = clock()
                try:
                    async with self._connect(address) as channel:
                        await self._run_stream(address, channel, wake)
                except (PacelineError, *_STREAM_ERRORS) as error:
                    reason = error.details() if isinstance(error, grpc.aio.AioRpcError) else str(error) or repr(error)
                    log.info("feature stream to %s failed: %s", address, reason)
                except Exception:  # features are optional, so no error here may stop the verifier
                    log.exception("feature stream to %s failed unexpectedly", address)
                backoff_s = (
                    MIN_BACKOFF_S if clock() - started_s >= STABLE_STREAM_S else min(MAX_BACKOFF_S, 2 * backoff_s)
                )
                await asyncio.sleep(backoff_s)
        finally:
            del self._wake_events[address]

    async def _run_stream(self, address: str, channel: grpc.aio.Channel, wake: asyncio.Event) -> None:
        """Run one stream until it ends or is no longer needed. Stream errors propagate."""
        call = DraftServiceStub(readable(channel)).Features()  # type: ignore[no-untyped-call]
        reader = asyncio.create_task(self._read_credits(address, call, wake))
        self._feeds.on_connect(address)
        try:
            while not reader.done():
                await self._send(address, call)
                try:
                    async with asyncio.timeout(IDLE_TIMEOUT_S):
                        await wake.wait()
                except TimeoutError:
                    if address not in self._feeds.addresses:
                        return
                wake.clear()
            reader.result()
        finally:
            self._feeds.on_disconnect(address)
            await cancel_and_wait(reader)
            call.cancel()

    async def _send(self, address: str, call: Any) -> None:
        """Send queued chunks and backfills until none are left or the credit is used up."""
        while True:
            for chunk in self._feeds.pop_outgoing(address):
                async with asyncio.timeout(WRITE_TIMEOUT_S):
                    await call.write(to_chunk(chunk))
            span = self._feeds.next_backfill(address)
            if span is None:
                return
            data: bytes | None = None
            try:
                data = await self._read(span)
            finally:
                self._feeds.finish_backfill(span, data)
            if data is None:
                self._feeds.mark_missing(span)

    async def _read_credits(self, address: str, call: Any, wake: asyncio.Event) -> None:
        try:
            while (message := await call.read()) is not grpc.aio.EOF:
                self._feeds.on_credit(address, message.bytes, [from_want(want) for want in message.wants])
                wake.set()
        finally:
            wake.set()
