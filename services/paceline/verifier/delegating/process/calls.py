"""Calls from the verifier to the threads beside the engine's loop.

A thread that ends or hangs cannot be replaced, so either side then shuts all sockets. Both processes exit, as after
any failure of the engine, and the sessions move. That also ends whatever the thread was waiting for.
"""

import logging
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass

from paceline.types.errors import Unavailable, reason_of
from paceline.verifier.delegating.process.channel import Channel, Sockets

log = logging.getLogger(__name__)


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
                if isinstance(error, TimeoutError):
                    log.error("stopping the engine, which has not answered a call for %g s", self._timeout_s)
                self._sockets.shut_down()  # a late reply must not answer the next call
                raise Unavailable("the engine's process has ended") from error
        if reply.value is None:
            raise CallFailed(reply.error)
        return reply.value


def serve_calls[C](
    name: str, end: socket.socket, sockets: Sockets, kind: type[C], answer: Callable[[C], object]
) -> None:
    """Answer a ``Caller`` in a new thread. ``answer`` must not return None."""

    def reply_to(call: C) -> Reply[object]:
        try:
            return Reply(answer(call))
        except BaseException as error:  # noqa: BLE001  # including a Rust library's panic; it concerns only this call
            return Reply(error=reason_of(error))

    def serve(channel: Channel) -> None:
        try:
            while True:
                channel.send(reply_to(channel.receive(kind)))
        except OSError:  # the verifier has ended
            pass
        except BaseException:
            log.exception("stopping the engine, because its %s thread failed", name)
        finally:
            sockets.shut_down()

    threading.Thread(target=serve, args=(Channel(end),), name=name, daemon=True).start()
