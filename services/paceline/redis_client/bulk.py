"""Zero-copy GET and SET of KV blocks, over a connection that redis-py has opened and authenticated.

This is the only part of the Redis protocol that we implement. It reads 4 MiB values at 1.45 GB/s, against 0.19 GB/s for
redis-py (``python -m bench cache``): one system call moves a whole value and enforces the deadline, so Python copies
nothing and acquires the GIL only once.

After any exception a connection may still deliver part of an old reply, so it must be closed and never reused.
"""

import socket
import struct
import time
from collections.abc import Sequence
from itertools import groupby

from redis.connection import AbstractConnection
from redis.exceptions import ResponseError

Buffer = bytes | memoryview
BulkReply = Buffer | ResponseError | None

MAX_VALUE_BYTES = 64 << 20
_MAX_LINE_BYTES = 64 << 10
_HEADER_BYTES = len(b"$1048576\r\n")  # of a value of 1 to 10 million bytes; other sizes may cost a copy
_MAX_PARTS = 512  # sendmsg accepts 1,024 buffers
_SMALL_BYTES = 4 << 10  # smaller buffers are joined before encryption
_CRLF = b"\r\n"


def encode_command(*args: bytes, value: Sequence[Buffer] = ()) -> list[Buffer]:
    """Encode a command. ``value`` is its last argument, given as buffers that are not copied."""
    head = b"*%d\r\n" % (len(args) + bool(value)) + b"".join([b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args])
    return [head + b"$%d\r\n" % sum(map(len, value)), *value, _CRLF] if value else [head]


class BulkConnection:
    """A blocking connection that executes one command at a time."""

    def __init__(self, connection: AbstractConnection) -> None:
        self._connection = connection  # keeps the socket open
        opened = connection._get_socket()  # noqa: SLF001 - redis-py has no public accessor
        assert opened is not None
        self._socket = opened
        self._socket.settimeout(None)
        self._deadline = 0.0

    def execute(self, command: Sequence[Buffer], deadline: float) -> BulkReply:
        """Send an encoded command and return its reply. Raises OSError on failure or at the monotonic deadline."""
        self._deadline = deadline
        try:
            self._send(command)
            return self._read_reply()
        except BlockingIOError:
            raise TimeoutError("timed out") from None
        except ValueError as error:
            raise OSError(f"invalid Redis reply: {error}") from error

    def close(self) -> None:
        self._connection.disconnect()

    def _read_reply(self) -> BulkReply:
        received = self._recv_some(_HEADER_BYTES)
        while _CRLF not in received:
            if len(received) > _MAX_LINE_BYTES:
                raise ValueError("unterminated line")
            received += self._recv_some(_MAX_LINE_BYTES)
        line, _, rest = received.partition(_CRLF)
        if line.startswith(b"$") and line != b"$-1":
            return self._read_value(int(line[1:]), rest)
        if rest or not line.startswith((b"$", b"+", b"-")):
            raise ValueError(repr(received[:32]))
        if line.startswith(b"-"):
            text = line[1:].decode(errors="replace")
            return ResponseError(text, status_code=text.partition(" ")[0])
        return None if line == b"$-1" else line[1:]

    def _read_value(self, size: int, received: bytes) -> Buffer:
        """Read a value of ``size`` bytes and its terminator, whose start may already be in ``received``."""
        if not 0 <= size <= MAX_VALUE_BYTES:
            raise ValueError(f"length {size} is out of range")
        value: Buffer = received[:size]
        if len(value) < size:
            rest = self._recv_exactly(size - len(value))
            value = b"".join((value, rest)) if value else rest
        terminator = received[size:]
        if len(terminator) < len(_CRLF):
            terminator += self._recv_exactly(len(_CRLF) - len(terminator))
        if terminator != _CRLF:
            raise ValueError("value is longer than its declared length")
        return value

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


class TlsBulkConnection(BulkConnection):
    """A TLS connection, which transfers at most 16 KiB per call."""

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
