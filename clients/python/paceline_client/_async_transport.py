"""The I/O primitives of the asyncio client. ``_sync_transport`` defines the same names for the blocking client."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
from paceline.v1.generation_pb2 import GenerateResponse

Sleep = Callable[[float], Awaitable[object]]
DEFAULT_SLEEP: Sleep = asyncio.sleep
Event = asyncio.Event
Lock = contextlib.nullcontext  # Only one event loop uses a stream.
UnaryRpc = grpc.aio.UnaryUnaryMultiCallable
insecure_channel = grpc.aio.insecure_channel
secure_channel = grpc.aio.secure_channel


async def backoff(delay_s: float, sleep: Sleep, closed: Event | None = None) -> None:
    """Wait before a retry. Setting ``closed`` ends the wait early, unless a custom ``sleep`` is given."""
    if closed is None or sleep is not DEFAULT_SLEEP:
        await sleep(delay_s)
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(delay_s):
            await closed.wait()


def call_later(delay_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
    return asyncio.get_running_loop().call_later(delay_s, callback)


async def read(call: Any, is_closed: Callable[[], bool]) -> GenerateResponse | None:
    """Return the next message of a call, or None if the call has ended."""
    try:
        response = await call.read()
    except asyncio.CancelledError:
        # close() cancels the call, which raises the same exception as a cancellation of the reading task.
        task = asyncio.current_task()
        if (task is not None and task.cancelling() > 0) or not is_closed():
            raise
        return None
    return response if isinstance(response, GenerateResponse) else None
