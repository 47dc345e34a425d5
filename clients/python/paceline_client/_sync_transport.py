"""The I/O primitives of the blocking client. ``_async_transport`` defines the same names for asyncio."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

import grpc

from paceline_client._channel import Channel
from paceline_client._proto.generation_pb2 import GenerateResponse

Sleep = Callable[[float], object] | None
DEFAULT_SLEEP: Sleep = None
Event = threading.Event
Lock = threading.Lock
UnaryRpc = grpc.UnaryUnaryMultiCallable


class Connection:
    """The channel to one address."""

    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None) -> None:
        self._channel = Channel(grpc, address, credentials)

    def channel(self) -> Channel:
        return self._channel

    def close(self) -> None:
        self._channel.close()


def backoff(delay_s: float, sleep: Sleep, closed: Event | None = None) -> None:
    """Wait before a retry. Setting ``closed`` ends the wait early, unless a custom ``sleep`` is given."""
    (sleep or (time.sleep if closed is None else closed.wait))(delay_s)


def call_later(delay_s: float, callback: Callable[[], None]) -> threading.Timer:
    timer = threading.Timer(delay_s, callback)
    timer.daemon = True
    timer.start()
    return timer


def read(call: Iterator[GenerateResponse], is_closed: Callable[[], bool]) -> GenerateResponse | None:
    """Return the next message of a call, or None if the call has ended. A cancelled call raises RpcError."""
    return next(call, None)
