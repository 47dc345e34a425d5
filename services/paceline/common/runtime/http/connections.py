"""Connection limits and timeouts that uvicorn lacks, against clients that stop sending or reading.

uvicorn limits only the header size (with h11, not httptools) and the keep-alive time. This module adds deadlines for
receiving headers and unread bodies, and for the client to read responses. When too many connections await a request, it
closes the oldest of the peer with the most. A new client can therefore always connect, and is served if it sends its
request before thousands of others connect.

uvicorn also shuts down by closing connections that their clients expect to reuse. See ``Connection.wind_down``.
"""

import asyncio
import ipaddress
from collections.abc import Iterator
from typing import Any

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

from paceline.common.runtime.http.chunk_writer import STATE_KEY, ChunkWriter
from paceline.common.runtime.http.errors import error_response
from paceline.common.runtime.rpc.calls import SLOW_READER_S
from paceline.common.types.errors import InvalidRequest

HEAD_TIMEOUT_S = 10.0
MAX_HEAD_BYTES = 64 * 1024  # Envoy forwards up to 60 KiB
_MALFORMED = InvalidRequest("request", problem=f"it is not valid HTTP/1.1, or its head exceeds {MAX_HEAD_BYTES} bytes")


class ConnectionTracker:
    """Tracks a server's connections by peer, and evicts waiting ones when over a limit.

    Args:
        max_waiting_per_peer: Limit on one peer's connections that have not yet sent a complete request.
    """

    def __init__(self, max_connections: int, max_waiting_per_peer: int) -> None:
        self._max_connections = max_connections
        self._max_waiting_per_peer = max_waiting_per_peer
        self._waiting: dict[str, dict[Connection, None]] = {}  # by peer, oldest first
        self._active: set[Connection] = set()
        self.linger_s: float | None = None  # set once the server drains

    def __iter__(self) -> Iterator[Connection]:
        return iter([*self._active, *(connection for waiting in self._waiting.values() for connection in waiting)])

    @property
    def num_active(self) -> int:
        """The number of complete requests that await a response."""
        return len(self._active)

    def wait(self, connection: Connection) -> None:
        """Mark a connection as waiting for a request. May evict another one."""
        self._active.discard(connection)
        self._waiting.setdefault(connection.peer, {})[connection] = None
        if len(self._waiting[connection.peer]) > self._max_waiting_per_peer:
            self._evict_oldest(connection.peer)
        elif len(self._active) + sum(map(len, self._waiting.values())) > self._max_connections:
            self._evict_oldest(max(self._waiting, key=lambda peer: len(self._waiting[peer])))

    def mark_active(self, connection: Connection) -> None:
        """Mark a connection as having a complete request."""
        self._forget_waiting(connection)
        self._active.add(connection)

    def remove(self, connection: Connection) -> None:
        self._active.discard(connection)
        self._forget_waiting(connection)

    def _evict_oldest(self, peer: str) -> None:
        oldest = next(iter(self._waiting[peer]))
        self._forget_waiting(oldest)
        oldest.transport.abort()

    def _forget_waiting(self, connection: Connection) -> None:
        others = self._waiting.get(connection.peer, {})
        others.pop(connection, None)
        if not others:
            self._waiting.pop(connection.peer, None)


class Connection(H11Protocol):
    """An HTTP connection with deadlines. A missed one aborts it without a response, which could stall too.

    Args:
        head_timeout_s: Time allowed to receive the complete request headers.
        slow_reader_s: A client that reads nothing for this long is disconnected.
    """

    def __init__(
        self,
        tracker: ConnectionTracker,
        *,
        head_timeout_s: float = HEAD_TIMEOUT_S,
        slow_reader_s: float = SLOW_READER_S,
        **uvicorn: Any,
    ) -> None:
        super().__init__(**uvicorn)
        self.peer = ""
        self._tracker = tracker
        self._head_timeout_s = head_timeout_s
        self._slow_reader_s = slow_reader_s
        self._deadlines: dict[str, asyncio.TimerHandle] = {}
        self._last_used_at = self.loop.time()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # matches uvicorn
        super().connection_made(transport)
        self.app_state = {STATE_KEY: ChunkWriter(transport, self.flow, self.loop)}  # each scope gets a copy
        self.peer = peer_of(self.client[0] if self.client else "")
        self._set_deadline("sent", self._head_timeout_s)
        self._tracker.wait(self)
        self.wind_down()

    def connection_lost(self, exc: Exception | None) -> None:
        for event in tuple(self._deadlines):
            self._clear_deadline(event)
        self._tracker.remove(self)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._update_state()

    def send_400_response(self, msg: str) -> None:
        """Reject malformed HTTP and close the connection. A request in progress sees a client disconnect."""
        if self.cycle is not None:
            self.cycle.disconnected = True
            self.cycle.message_event.set()
        response = error_response(_MALFORMED, {"connection": "close"})
        head = h11.Response(status_code=response.status_code, headers=response.raw_headers, reason=b"Bad Request")
        try:
            for event in (head, h11.Data(data=bytes(response.body)), h11.EndOfMessage()):
                self.transport.write(self.conn.send(event))
            self.transport.close()
        except h11.LocalProtocolError:  # a response has already started
            self.transport.abort()

    def on_response_complete(self) -> None:
        self._last_used_at = self.loop.time()
        super().on_response_complete()
        if self.transport.is_closing() and self.transport.get_write_buffer_size():
            self._set_deadline("read", self._slow_reader_s)
        self._update_state()

    def timeout_keep_alive_handler(self) -> None:
        self.transport.abort()  # close() would wait for unread data

    def pause_writing(self) -> None:
        super().pause_writing()
        self._set_deadline("read", self._slow_reader_s)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._clear_deadline("read")

    def wind_down(self) -> None:
        """If the server is draining, end this connection at a point where its client loses no request.

        The next response announces the close. One whose headers are out cannot, so its client may send another
        request, and is served. An idle connection is closed once it has been unused for the tracker's ``linger_s``.
        """
        if (linger_s := self._tracker.linger_s) is None:
            return
        self._clear_deadline("reused")
        if self.conn.their_state is h11.SEND_BODY:  # closing with unread data would reset the connection
            return
        if self._is_responding:
            if self.cycle.keep_alive and not self.cycle.response_started:
                self.cycle.keep_alive = False
                self.cycle.default_headers = [*self.cycle.default_headers, (b"connection", b"close")]
        elif not self.conn.trailing_data[0]:
            left_s = max(0.0, self._last_used_at + linger_s - self.loop.time())
            self._deadlines["reused"] = self.loop.call_later(left_s, self.transport.close)

    @property
    def _is_responding(self) -> bool:
        return self.cycle is not None and not self.cycle.response_complete

    def _update_state(self) -> None:
        if self.transport.is_closing():
            return
        self.wind_down()
        responding = self._is_responding
        if responding and self.conn.their_state is not h11.SEND_BODY:
            self._tracker.mark_active(self)
        else:
            self._tracker.wait(self)
        # Handlers set their own deadline for reading a body. A body that no handler reads needs one too.
        if not responding and (self.conn.their_state is h11.SEND_BODY or self.conn.trailing_data[0]):
            self._set_deadline("sent", self._head_timeout_s)
        else:
            self._clear_deadline("sent")

    def _set_deadline(self, event: str, timeout_s: float) -> None:
        """Abort the connection unless the event occurs in time. An existing deadline is kept."""
        if event not in self._deadlines:
            self._deadlines[event] = self.loop.call_later(timeout_s, self.transport.abort)

    def _clear_deadline(self, event: str) -> None:
        if event in self._deadlines:
            self._deadlines.pop(event).cancel()


def peer_of(address: str) -> str:
    """Group addresses by client: all loopback addresses are one peer, and so is each IPv6 /64."""
    try:
        ip = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    ip = getattr(ip, "ipv4_mapped", None) or ip
    if ip.is_loopback:
        return "loopback"
    return str(ip) if ip.version == 4 else str(ipaddress.ip_network((int(ip) >> 64 << 64, 64)))
