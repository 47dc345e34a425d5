"""Zero-copy GET and SET of KV blocks, over a connection that redis-py has opened and authenticated.

This is the only part of the Redis protocol that we implement, because redis-py is several times slower
(``python -m bench cache``). One system call moves a whole value into the caller's memory and enforces the deadline.

After any exception a connection may still deliver part of an old reply, so it must be closed and never reused.
"""

import socket
import struct
import time
from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

from redis.connection import AbstractConnection
from redis.exceptions import ResponseError

Buffer = bytes | memoryview
BulkReply = bool | ResponseError  # whether a value was found, or stored

MAX_VALUE_BYTES = 64 << 20  # unless a larger one is expected
_MAX_LINE_BYTES = 64 << 10
_HEADER_BYTES = len(b"$1048576\r\n")  # of a value of 1 to 10 million bytes; other sizes may cost a copy
_MAX_PARTS = 512  # sendmsg accepts 1,024 buffers
_SMALL_BYTES = 4 << 10  # smaller buffers are joined before encryption
_CRLF = b"\r\n"


class BulkRequest(NamedTuple):
    key: bytes  # selects the shard
    command: Sequence[Buffer]  # encoded
    into: memoryview = memoryview(bytearray())  # receives a GET's value, or zeros if that has another length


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

    def execute(self, requests: Sequence[BulkRequest], deadline: float) -> list[BulkReply]:
        """Execute requests in turn. Raises OSError on failure or at the monotonic deadline."""
        self._deadline = deadline
        replies = []
        try:
            for request in requests:
                self._send(request.command)
                replies.append(self._read_reply(request.into))
        except BlockingIOError:
            raise TimeoutError("timed out") from None
        except ValueError as error:
            raise OSError(f"invalid Redis reply: {error}") from error
        return replies

    def close(self) -> None:
        self._connection.disconnect()

    def _read_reply(self, into: memoryview) -> BulkReply:
        received = self._recv_some(_HEADER_BYTES)
        while _CRLF not in received:
            if len(received) > _MAX_LINE_BYTES:
                raise ValueError("unterminated line")
            received += self._recv_some(_MAX_LINE_BYTES)
        line, _, rest = received.partition(_CRLF)
        if line.startswith(b"$") and line != b"$-1":
            self._read_value(int(line[1:]), rest, into)
            return True
        if rest or not line.startswith((b"$", b"+", b"-")):
            raise ValueError(repr(received[:32]))
        if line.startswith(b"-"):
            text = line[1:].decode(errors="replace")
            return ResponseError(text, status_code=text.partition(" ")[0])
        return line == b"+OK"

    def _read_value(self, size: int, received: bytes, into: memoryview) -> None:
        """Read a value of ``size`` bytes and its terminator, whose start may already be in ``received``."""
        if not 0 <= size <= max(MAX_VALUE_BYTES, len(into)):
            raise ValueError(f"length {size} is out of range")
        if size != len(into):
            into[:] = bytes(len(into))
            into = memoryview(bytearray(size))
        start, terminator = received[:size], received[size:]
        into[: len(start)] = start
        rest = bytearray(max(0, len(_CRLF) - len(terminator)))
        if rest:
            self._recv_into([into[len(start) :], memoryview(rest)])
        if terminator + rest != _CRLF:
            raise ValueError("value is longer than its declared length")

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

    def _recv_into(self, buffers: Sequence[memoryview]) -> None:
        self._set_timeout(socket.SO_RCVTIMEO)
        size = sum(map(len, buffers))
        num_received, *_ = self._socket.recvmsg_into(buffers, 0, socket.MSG_WAITALL)
        if num_received < size:
            raise TimeoutError(f"timed out after {num_received} of {size} bytes")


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

    def _recv_into(self, buffers: Sequence[memoryview]) -> None:
        for buffer in buffers:
            offset = 0
            while offset < len(buffer):
                self._set_timeout(socket.SO_RCVTIMEO)
                if not (num_received := self._socket.recv_into(buffer[offset:])):
                    raise ConnectionResetError("closed by the server")
                offset += num_received
