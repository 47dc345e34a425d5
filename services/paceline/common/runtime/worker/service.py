"""The base of the workers' gRPC services: sessions, round streams and draining."""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Protocol

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc.calls import Context, abort_on_error
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.runtime.worker.streams import RouterStream, Streams, reading
from paceline.common.types import wire
from paceline.common.types.errors import InvalidRequest, draining_refusal
from paceline.v1 import common_pb2 as common

HOUSEKEEPING_S = 5.0
DRAIN_POLL_S = 0.05
DRAIN_SESSION_TTL_S = 10.0  # a draining worker expires sessions that are idle for this long


class Core(Protocol):
    """A worker's session state. Accessed only from the event loop thread."""

    incarnation: str

    @property
    def sessions(self) -> int: ...

    def release(self, session_id: str, lease_epoch: int) -> bool: ...
    def drop_router(self, router_id: str) -> int: ...
    def expire(self, now: float, ttl_s: float | None = None) -> int: ...
    def check_integrity(self) -> None: ...


class Runner(Protocol):
    """A background task that runs until cancelled."""

    async def run(self) -> None: ...
    def close(self) -> None: ...


class WorkerService(ABC):
    """Base gRPC service around a core, with the RPCs common to all workers.

    ``failed`` is set when a runner or housekeeping ends unexpectedly; the process should then exit. ``draining`` is set
    by the first ``drain``.

    Args:
        name: Used in logs and errors.
        description: The response to Describe.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        name: str,
        core: Core,
        description: Any,
        streams: Streams,
        runners: Sequence[Runner],
        *,
        log: logging.Logger,
        clock: Callable[[], float],
        housekeeping_s: float = HOUSEKEEPING_S,
    ) -> None:
        self.failed = asyncio.Event()
        self.draining = asyncio.Event()
        self.incarnation = core.incarnation
        self._name = name
        self._core = core
        self.description = description
        self._log = log
        self._streams = streams
        self._runners = runners
        self._clock = clock
        self._housekeeping_s = housekeeping_s
        self._warn = RateLimitedLogger(log)
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def sessions(self) -> int:
        return self._core.sessions

    def start(self) -> None:
        work = [runner.run() for runner in self._runners]
        self._tasks = [asyncio.create_task(job) for job in (*work, self._housekeeping())]
        for task in self._tasks:
            task.add_done_callback(self._on_task_done)

    async def drain(self) -> AsyncIterator[int]:
        """Stop accepting sessions and ask routers to move the open ones, whose rounds continue until then.

        Draining is irreversible. Yields the session count whenever it changes, ending with 0, when it is safe to stop.
        """
        if not self.draining.is_set():
            self.draining.set()
            self._start_draining()
            self._log.info("draining; sessions left: %d", self._core.sessions)
        num_sessions = self._core.sessions
        yield num_sessions
        while num_sessions:
            await asyncio.sleep(DRAIN_POLL_S)
            # Routers now use or release the sessions they know of. Expire the rest, which would block the drain.
            self._core.expire(self._clock(), DRAIN_SESSION_TTL_S)
            if self._core.sessions != num_sessions:
                num_sessions = self._core.sessions
                yield num_sessions

    async def stop(self) -> None:
        """End the streams, so that routers look for another worker, and stop working."""
        self._streams.close()
        await cancel_and_wait(*self._tasks)
        for runner in self._runners:
            runner.close()

    # RPC names and signatures follow the generated stubs.
    async def Describe(self, request: common.DescribeRequest, context: Context) -> Any:  # noqa: N802
        return self.description

    async def Open(self, request: common.SessionOpen, context: Context) -> common.OpenResponse:  # noqa: N802
        async with abort_on_error(context):
            model_id = await self._open(request)
        response = common.OpenResponse(incarnation=self.incarnation, model_id=model_id, takes_more=True)
        for item in request.more:
            try:
                response.more.add(incarnation=self.incarnation, model_id=await self._open(item))
            except Exception:  # noqa: BLE001  # the router repeats it alone, which reports the error
                response.more.add()
        return response

    @abstractmethod
    async def _open(self, request: common.SessionOpen) -> str:
        """Open one session, and return the id of the model that serves it."""

    async def Release(self, request: common.ReleaseRequest, context: Context) -> common.ReleaseResponse:  # noqa: N802
        released = [self._release(item) for item in (request, *request.more)]
        self._changed()
        return common.ReleaseResponse(released=released[0], takes_more=True)

    def _release(self, request: common.ReleaseRequest) -> bool:
        return self._core.release(request.session_id, request.lease_epoch)

    async def Drain(  # noqa: N802
        self, request: common.DrainRequest, context: Context
    ) -> AsyncIterator[common.DrainResponse]:
        async for num_sessions in self.drain():
            yield common.DrainResponse(sessions=num_sessions)

    async def Rounds(self, request_iterator: AsyncIterator[Any], context: Context) -> AsyncIterator[Any]:  # noqa: N802
        stream = self._streams.add()
        try:
            async with reading(self._read(request_iterator, stream), stream, context):
                async for message in stream:
                    yield message
        finally:
            if self._streams.remove(stream):
                self._on_router_gone(stream.router_id, self._core.drop_router(stream.router_id))

    def _start_draining(self) -> None:
        """Ask routers to move their sessions."""
        self._streams.notify_draining()

    def _require_not_draining(self) -> None:
        """Raise Overloaded if draining. Do not await between this check and opening a session."""
        if self.draining.is_set():
            raise draining_refusal(self._name)

    @abstractmethod
    def _take(self, message: Any, stream: RouterStream) -> None:
        """Submit all rounds of a message without yielding to the event loop, and send any immediate results."""

    @abstractmethod
    def _changed(self) -> None:
        """Called after sessions were opened or released."""

    @abstractmethod
    def _on_router_gone(self, router_id: str, dropped: int) -> None:
        """Called after a router's last stream ended and ``dropped`` of its sessions were released."""

    @abstractmethod
    def _wake(self) -> None:
        """Notify the runners of new work."""

    async def _read(self, requests: AsyncIterator[Any], stream: RouterStream) -> None:
        async for message in requests:
            if message is None:  # undecodable; see ``common.runtime.rpc.calls``
                continue
            stream.num_received_tasks += wire.count_tasks(message)
            try:
                stream.name(message.router_id)
            except InvalidRequest as error:
                self._warn("ignoring a message with a missing or mismatched router id: %s", error)
                continue
            self._take(message, stream)
            self._wake()

    async def _housekeeping(self) -> None:
        while True:
            await asyncio.sleep(self._housekeeping_s)
            expired = self._core.expire(self._clock())
            if expired:
                self._log.info("%d idle sessions released", expired)
            self._core.check_integrity()
            self._changed()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            self._log.error("%s failed: %r", self._name, task.exception(), exc_info=task.exception())
            self.failed.set()
