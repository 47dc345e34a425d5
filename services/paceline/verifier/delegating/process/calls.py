"""Calls from the verifier to the threads beside the engine's loop.

A thread that ends or hangs cannot be replaced, so either side then shuts all sockets. Both processes exit, as after
any failure of the engine, and the sessions move. That also ends whatever the thread was waiting for.
"""

import asyncio
import logging
import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Any

from paceline.common.types.errors import Unavailable, reason_of
from paceline.verifier.delegating.process.channel import Channel, Sockets, encode_frame, read_frame

log = logging.getLogger(__name__)

_ENDED = "the engine's process has ended"


class CallFailed(RuntimeError):
    """The engine's thread raised an exception, and goes on serving."""


@dataclass(frozen=True, slots=True)
class Reply[T]:
    value: T | None = None
    error: str = ""


class Caller[T]:
    """Blocking, for any thread. ``end`` is one of ``sockets``."""

    def __init__(self, end: socket.socket, sockets: Sockets, kind: type[Reply[T]], timeout_s: float) -> None:
        end.settimeout(timeout_s)
        self._channel = Channel(end)
        self._sockets = sockets
        self._kind = kind
        self._timeout_s = timeout_s
        self._lock = threading.Lock()

    def call(self, message: object) -> T:
        """Raises CallFailed, or Unavailable if the engine has ended or does not answer in time."""
        with self._lock:
            try:
                self._channel.send(message)
                reply = self._channel.receive(self._kind)
            except OSError as error:
                _stop_engine(self._sockets, error, self._timeout_s)
                raise Unavailable(_ENDED) from error
        if reply.value is None:
            raise CallFailed(reply.error)
        return reply.value


class PipelinedCaller[T]:
    """For the event loop. It sends calls without waiting for earlier replies, which arrive in the same order."""

    def __init__(self, end: socket.socket, sockets: Sockets, kind: type[Reply[T]], timeout_s: float) -> None:
        self._end = end
        self._sockets = sockets
        self._kind = kind
        self._timeout_s = timeout_s
        self._unsent = bytearray()  # until ``run`` has connected
        self._send: Callable[[bytearray], object] = self._unsent.extend
        self._pending: deque[tuple[asyncio.Future[Any], Callable[[T], Any]]] = deque()
        self._has_pending = asyncio.Event()
        self._has_ended = False

    def call[R](self, message: object, on_reply: Callable[[T], R]) -> asyncio.Future[R]:
        """Return the result of ``on_reply``, which runs even if the future is cancelled. It fails as a ``Caller``."""
        future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        if self._has_ended:
            _fail(future, Unavailable(_ENDED))
        else:
            self._send(encode_frame(message))
            self._pending.append((future, on_reply))
            self._has_pending.set()
        return future

    async def run(self) -> None:
        """Run until cancelled. The stream of steps reports an engine that has ended."""
        try:
            reader, writer = await asyncio.open_unix_connection(sock=self._end.dup())
            with closing(writer):
                writer.write(self._unsent)
                self._send = writer.write
                while True:
                    await self._has_pending.wait()
                    async with asyncio.timeout(self._timeout_s):
                        self._settle(await read_frame(reader, self._kind))
        except (OSError, asyncio.IncompleteReadError) as error:
            _stop_engine(self._sockets, error, self._timeout_s)
        finally:
            self._has_ended = True
            while self._pending:
                _fail(self._pending.popleft()[0], Unavailable(_ENDED))
        await asyncio.Event().wait()

    def _settle(self, reply: Reply[T]) -> None:
        future, on_reply = self._pending.popleft()
        if not self._pending:
            self._has_pending.clear()
        if reply.value is None:
            _fail(future, CallFailed(reply.error))
            return
        result = on_reply(reply.value)
        if not future.cancelled():
            future.set_result(result)


def serve_calls[C](
    name: str, end: socket.socket, sockets: Sockets, kind: type[C], answer: Callable[[C], object]
) -> None:
    """Answer a caller in a new thread. ``answer`` must not return None."""
    channel = Channel(end)

    def answer_next() -> None:
        channel.send(_reply(partial(answer, channel.receive(kind))))

    _repeat_in_thread(name, sockets, answer_next)


def serve_pipelined_calls[C](
    name: str, end: socket.socket, sockets: Sockets, kind: type[C], begin: Callable[[C], Callable[[], object]]
) -> None:
    """One thread begins each call as it arrives. Another runs the functions that ``begin`` returns, and replies."""
    channel = Channel(end)
    begun: SimpleQueue[Reply[Callable[[], object]] | None] = SimpleQueue()  # as long as the caller's own queue

    def begin_next() -> None:
        try:
            begun.put(_reply(partial(begin, channel.receive(kind))))
        except BaseException:
            begun.put(None)
            raise

    def answer_next() -> None:
        if (call := begun.get()) is None:
            raise ConnectionResetError("no further calls will arrive")
        channel.send(call if call.value is None else _reply(call.value))

    _repeat_in_thread(name, sockets, begin_next)
    _repeat_in_thread(f"{name}-replies", sockets, answer_next)


def _reply[T](answer: Callable[[], T]) -> Reply[T]:
    try:
        return Reply(answer())
    except BaseException as error:  # noqa: BLE001  # including a Rust library's panic; it concerns only this call
        return Reply(error=reason_of(error))


def _repeat_in_thread(name: str, sockets: Sockets, work: Callable[[], None]) -> None:
    def repeat() -> None:
        try:
            while True:
                work()
        except OSError:  # the verifier has ended
            pass
        except BaseException:
            log.exception("stopping the engine, because its %s thread failed", name)
        finally:
            sockets.shut_down()

    threading.Thread(target=repeat, name=name, daemon=True).start()


def _stop_engine(sockets: Sockets, cause: Exception, timeout_s: float) -> None:
    """A late reply must not answer the next call."""
    if isinstance(cause, TimeoutError):
        log.error("stopping the engine, which has not answered a call for %g s", timeout_s)
    sockets.shut_down()


def _fail(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.cancelled():
        future.set_exception(error)
        future.exception()  # a caller need not await its call
