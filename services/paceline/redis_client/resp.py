"""The Redis protocol (RESP2) over a connection opened by redis-py.

Multi-megabyte values are sent and received without a copy in Python. One system call moves a whole value and enforces
the deadline, so the GIL is acquired only once.

After any error a connection may still deliver part of an old reply, so it must be closed and never reused.
"""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby

from redis.connection import AbstractConnection

Buffer = bytes | memoryview

MAX_VALUE_BYTES = 64 << 20
MAX_LINE_BYTES = 64 << 10
MAX_ITEMS = 1 << 20
VALUE_HEADER_BYTES = len(b"$1048576\r\n")
"""The header length of a value of 1 to 10 million bytes. Other sizes also work, but may cost a copy."""
_READ_BYTES = 64 << 10
_MAX_PARTS = 512  # sendmsg accepts 1,024 buffers
_SMALL_BYTES = 4 << 10  # smaller buffers are joined before encryption
_CRLF = b"\r\n"


@dataclass(frozen=True, slots=True)
class ErrorReply:
    """An error returned by the server. Its first word is the error code."""

    text: str


Reply = Buffer | int | list["Reply"] | ErrorReply | None


class ProtocolError(OSError):
    """The peer sent something that is not valid RESP."""


@dataclass(frozen=True, slots=True)
class Pipeline:
    """Encoded commands that are sent together, and the number of replies to expect."""

    parts: Sequence[Buffer]
    num_replies: int = 1
    first_read_bytes: int = _READ_BYTES


def command(*args: bytes, value: Sequence[Buffer] = ()) -> list[Buffer]:
    """Encode a command. ``value`` is its last argument, given as buffers that are not copied."""
    head = b"*%d\r\n" % (len(args) + bool(value)) + b"".join([b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args])
    return [head + b"$%d\r\n" % sum(map(len, value)), *value, _CRLF] if value else [head]


def command_per_key(verb: bytes, keys: Sequence[bytes]) -> Pipeline:
    """Encode one command per key. All keys must have the same length."""
    head = b"*2\r\n$%d\r\n%b\r\n$%d\r\n" % (len(verb), verb, len(keys[0]))
    return Pipeline([head + (_CRLF + head).join(keys) + _CRLF], len(keys))


class RespConnection:
    """A connection that executes one pipeline at a time."""

    def __init__(self, connection: AbstractConnection) -> None:
        self._connection = connection  # keeps the socket open
        opened = connection._get_socket()  # noqa: SLF001 - redis-py has no public accessor
        assert opened is not None
        self._socket = opened
        self._buffer, self._position = b"", 0  # received bytes, and the parse position in them
        self._deadline = 0.0
        self._configure_socket()

    def _configure_socket(self) -> None:
        self._socket.settimeout(None)

    def execute(self, pipeline: Pipeline, deadline: float) -> list[Reply]:
        """Return the replies in order. Raises OSError on failure or at the monotonic-clock deadline."""
        self._deadline = deadline
        try:
            self._send(pipeline.parts)
            self._buffer, self._position = self._recv_some(pipeline.first_read_bytes), 0
            replies = [self._read_reply() for _ in range(pipeline.num_replies)]
        except BlockingIOError:
            raise TimeoutError("timed out") from None
        except (ValueError, RecursionError) as error:
            raise ProtocolError(f"invalid Redis reply: {error}") from error
        if self._position != len(self._buffer):
            raise ProtocolError("received more replies than commands sent")
        return replies

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self._connection.disconnect()

    def _read_reply(self) -> Reply:
        end = self._buffer.find(_CRLF, self._position)
        if end < 0:
            end = self._end_of_line()
        kind, rest = self._buffer[self._position : self._position + 1], self._buffer[self._position + 1 : end]
        self._position = end + len(_CRLF)
        if kind == b"$":
            return self._read_value(_parse_length(rest, MAX_VALUE_BYTES))
        if kind == b":":
            return int(rest)
        if kind == b"+":
            return rest
        if kind == b"-":
            return ErrorReply(rest.decode(errors="replace"))
        if kind == b"*":
            return [self._read_reply() for _ in range(_parse_length(rest, MAX_ITEMS))]
        raise ValueError(repr((kind + rest)[:32]))

    def _read_value(self, size: int) -> Buffer | None:
        if size < 0:
            return None
        offset, end = self._position, self._position + size
        if self._buffer[end : end + len(_CRLF)] == _CRLF:  # fast path: the value is fully buffered
            self._position = end + len(_CRLF)
            return self._buffer[offset:end]
        value = self._read_bytes(size)
        if self._read_bytes(len(_CRLF)) != _CRLF:
            raise ValueError("value is longer than its declared length")
        return value

    def _end_of_line(self) -> int:
        """Receive until the buffer holds a line terminator, and return its index."""
        while (end := self._buffer.find(_CRLF, self._position)) < 0:
            if len(self._buffer) - self._position > MAX_LINE_BYTES:
                raise ValueError("unterminated line")
            self._buffer, self._position = self._buffer[self._position :] + self._recv_some(_READ_BYTES), 0
        return end

    def _read_bytes(self, size: int) -> Buffer:
        end = self._position + size
        if end <= len(self._buffer):
            taken = self._buffer[self._position : end]
            self._position = end
            return taken
        head = self._buffer[self._position :]
        self._buffer, self._position = b"", 0
        rest = self._recv_exactly(size - len(head))
        return b"".join((head, rest)) if head else rest

    def _remaining_s(self) -> float:
        remaining_s = self._deadline - time.monotonic()
        if remaining_s <= 0:
            raise TimeoutError("timed out")
        return remaining_s

    def _recv_some(self, size: int) -> bytes:
        """Receive between one and ``size`` bytes."""
        self._set_timeout(socket.SO_RCVTIMEO)
        data = self._socket.recv(size)
        if not data:
            raise ConnectionResetError("closed by the server")
        return data

    # The TLS subclass overrides the methods below.

    def _set_timeout(self, option: int) -> None:
        """Set the socket timeout so that the kernel enforces the deadline."""
        seconds, rest = divmod(self._remaining_s(), 1)
        self._socket.setsockopt(socket.SOL_SOCKET, option, struct.pack("@ll", int(seconds), max(1, int(1e6 * rest))))

    def _send(self, parts: Sequence[Buffer]) -> None:
        for offset in range(0, len(parts), _MAX_PARTS):
            batch = parts[offset : offset + _MAX_PARTS]
            self._set_timeout(socket.SO_SNDTIMEO)
            if self._socket.sendmsg(batch) < sum(map(len, batch)):
                raise TimeoutError("send timed out")

    def _recv_exactly(self, size: int) -> Buffer:
        self._set_timeout(socket.SO_RCVTIMEO)
        data = self._socket.recv(size, socket.MSG_WAITALL)
        if len(data) < size:
            raise TimeoutError(f"timed out after {len(data)} of {size} bytes")
        return data


class TlsRespConnection(RespConnection):
    """A TLS connection, which transfers at most 16 KiB per call."""

    def _configure_socket(self) -> None:
        pass

    def _set_timeout(self, option: int) -> None:
        self._socket.settimeout(self._remaining_s())

    def _send(self, parts: Sequence[Buffer]) -> None:
        for small, batch in groupby(parts, lambda part: len(part) < _SMALL_BYTES):
            for part in [b"".join(batch)] if small else batch:
                rest = memoryview(part)
                while rest:
                    self._set_timeout(socket.SO_SNDTIMEO)
                    rest = rest[self._socket.send(rest) :]

    def _recv_exactly(self, size: int) -> Buffer:
        data = memoryview(bytearray(size))
        offset = 0
        while offset < size:
            self._set_timeout(socket.SO_RCVTIMEO)
            received = self._socket.recv_into(data[offset:])
            if not received:
                raise ConnectionResetError("closed by the server")
            offset += received
        return data


def _parse_length(digits: bytes, limit: int) -> int:
    count = int(digits)
    if count > limit:
        raise ValueError(f"length {count} exceeds the limit")
    return count
