"""The socket pairs between a verifier and its engine. A frame is a length and then MessagePack."""

import asyncio
import socket
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from struct import Struct
from typing import Any, NamedTuple

import msgspec

from paceline.engine.interface import EngineInfo
from paceline.engine.kv_cache.block_cache import CacheDescription
from paceline.engine.round_engine import BatchResult

HEADER = Struct("<Q")


class Sockets(NamedTuple):
    """One process's ends. Each has its own pair, so that neither a step nor a lookup waits behind a copy."""

    steps: socket.socket  # at first, the configuration and the progress of loading
    lookups: socket.socket  # in the KV cache
    copies: socket.socket  # of KV blocks
    images: socket.socket

    @classmethod
    def pair(cls) -> tuple[Sockets, Sockets]:
        ours, theirs = zip(*(socket.socketpair() for _ in cls._fields), strict=True)
        return cls(*ours), cls(*theirs)

    def shut_down(self) -> None:
        """Unlike closing, this reaches duplicates and waiting threads."""
        for end in self:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for end in self:
            end.close()


@dataclass(frozen=True, slots=True)
class EngineDescription:
    info: EngineInfo
    max_draft_tokens: int
    cost_curve: tuple[tuple[int, float], ...]
    tokenizer_files: dict[str, bytes]
    blocks: CacheDescription | None  # if the configuration gives the engine any cache tiers


@dataclass(frozen=True, slots=True)
class Loading:
    """A message of a starting engine. The last has a description or an error."""

    progress: str = ""
    error: str = ""
    description: EngineDescription | None = None


class SentResult(NamedTuple):
    result: BatchResult
    sent_at_s: float  # on the monotonic clock, which processes share


def encode_frame(message: object) -> bytearray:
    frame = bytearray(HEADER.size)
    _ENCODER.encode_into(message, frame, HEADER.size)
    HEADER.pack_into(frame, 0, len(frame) - HEADER.size)
    return frame


def decode[T](data: bytes | memoryview, kind: type[T]) -> T:
    message: T = _decoder(kind).decode(data)  # type: ignore[arg-type]  # classes are hashable
    return message


async def read_frame[T](reader: asyncio.StreamReader, kind: type[T]) -> T:
    [size] = HEADER.unpack(await reader.readexactly(HEADER.size))
    return decode(await reader.readexactly(size), kind)


_ENCODER = msgspec.msgpack.Encoder()


@cache
def _decoder(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(kind)


class Channel:
    """Blocking. Its methods raise ConnectionError once the other process has closed its end."""

    def __init__(self, end: socket.socket) -> None:
        self._socket = end

    def send(self, message: object) -> None:
        self._socket.sendall(encode_frame(message))

    def receive[T](self, kind: type[T]) -> T:
        [size] = HEADER.unpack(self._read(HEADER.size))
        return decode(self._read(size), kind)

    def _read(self, size: int) -> memoryview:
        data = memoryview(bytearray(size))
        num_read = 0
        while num_read < size:
            count = self._socket.recv_into(data[num_read:], 0, socket.MSG_WAITALL)
            if not count:
                raise ConnectionResetError("the other process has closed its socket")
            num_read += count
        return data
