"""The I/O primitives of the asyncio client. ``_sync_transport`` defines the same names for the blocking client."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from paceline_client._channel import Channel
from paceline_client._proto.generation_pb2 import GenerateResponse

Sleep = Callable[[float], Awaitable[object]]
DEFAULT_SLEEP: Sleep = asyncio.sleep
Event = asyncio.Event
Lock = contextlib.nullcontext  # Only one event loop uses a stream.
UnaryRpc = grpc.aio.UnaryUnaryMultiCallable


class Connection:
    """The channels to one address. A channel works only on the event loop that opened it, so each loop gets one."""

    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None) -> None:
        self._address = address
        self._credentials = credentials
        self._channels: dict[asyncio.AbstractEventLoop, Channel] = {}
        self._cleanup: asyncio.Task[None] | None = None  # The loop holds its tasks only weakly.

    def channel(self) -> Channel:
        loop = asyncio.get_running_loop()
        if loop not in self._channels:
            if self._channels:
                self._cleanup = loop.create_task(self._close_abandoned())
            self._channels[loop] = Channel(grpc.aio, self._address, self._credentials)
        return self._channels[loop]

    async def close(self) -> None:
        while self._channels:
            loop, channel = self._channels.popitem()
            if not loop.is_closed():
                for call in list(channel.streams):  # Older releases of grpcio leave their readers waiting.
                    call.cancel()
            await channel.close()

    async def _close_abandoned(self) -> None:
        """Close the channels of loops that have ended, which gRPC would keep."""
        for loop in list(self._channels):
            if loop.is_closed() and (channel := self._channels.pop(loop, None)):
                await channel.close()


async def backoff(delay_s: float, sleep: Sleep, closed: Event | None = None) -> None:
    """Wait before a retry. Setting ``closed`` ends the wait early, unless a custom ``sleep`` is given."""
    if closed is None or sleep is not DEFAULT_SLEEP:
        await sleep(delay_s)
        return
    waiting = asyncio.create_task(closed.wait())
    try:
        await asyncio.wait([waiting], timeout=delay_s)
    finally:
        waiting.cancel()


def call_later(delay_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
    return asyncio.get_running_loop().call_later(delay_s, callback)


async def read(call: Any, is_closed: Callable[[], bool]) -> GenerateResponse | None:
    """Return the next message of a call, or None if the call has ended."""
    try:
        response = await call.read()
    except asyncio.CancelledError:
        # close() cancels the call, which raises the same exception as a cancellation of the reading task.
        if _is_task_cancelled() or not is_closed():
            raise
        return None
    return response if isinstance(response, GenerateResponse) else None


def _is_task_cancelled() -> bool:
    if sys.version_info < (3, 11):  # It cannot tell, so a reader that is both closed and cancelled counts as closed.
        return False
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
