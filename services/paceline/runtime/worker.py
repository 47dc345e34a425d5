"""What draft workers and target verifiers share: a service with round streams, runners and housekeeping; a process."""

from __future__ import annotations

import asyncio
import importlib
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, closing, nullcontext
from functools import partial
from typing import Any, Protocol

import grpc

from paceline.nouns.errors import InvalidRequest, Overloaded, PacelineError
from paceline.nouns.workers import Side
from paceline.runtime import command, process
from paceline.runtime.calls import Context, told
from paceline.runtime.complaints import Complaints
from paceline.runtime.config import Worker, load
from paceline.runtime.ports import Reservation, authority
from paceline.runtime.server import WorkerServer, health_servers, stop_signals
from paceline.runtime.trust import Trust, metrics_token
from paceline.v1 import common_pb2 as common

# Streams --------------------------------------------------------------------------------------------------------------
# Calls that read and answer at the same time, such as the routers' rounds.


MAX_UNSENT = 1024  # messages; a router has at most one round per session under way, so it is not slow but stuck


class ResponseStream(Protocol):
    """What goes back to a caller; it ends some time after it was closed."""

    def close(self) -> None: ...


@asynccontextmanager
async def reading(
    requests: Coroutine[Any, Any, None], answers: ResponseStream, context: Context
) -> AsyncIterator[None]:
    """A call's requests are read beside its answers, which the body sends until they end.

    The answers are closed when there is nothing more to read, and nothing is read once the body has ended. What goes
    wrong in either is told to the caller.

    Args:
        requests: reads and submits them all.
    """
    reader = asyncio.create_task(requests)
    reader.add_done_callback(lambda _: answers.close())
    try:
        async with told(context):
            yield
            if reader.done() and not reader.cancelled():
                reader.result()
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)


class RouterStream(ABC):
    """The answers' way back to one router, as messages."""

    def __init__(self, max_unsent: int = MAX_UNSENT) -> None:
        self.router_id = ""  # until the first message came
        self.failure: Exception | None = None  # why the stream was ended, if not in good order
        self._unsent: asyncio.Queue[Any] = asyncio.Queue(max_unsent + 1)
        self._max_unsent = max_unsent
        self._closed = False

    def name(self, router_id: str) -> None:
        """Raises InvalidRequest if the stream is another router's already, or the id is empty."""
        if not router_id or self.router_id not in ("", router_id):
            raise InvalidRequest("router_id", expected=self.router_id or "a router id", got=router_id)
        self.router_id = router_id

    def send(self, message: Any) -> None:
        """Queue a message; ``_overflow`` is what becomes of a router that doesn't read its answers."""
        if self._closed:
            return
        if self._unsent.qsize() >= self._max_unsent:
            self._overflow(message)
            return
        self._unsent.put_nowait(message)

    def close(self) -> None:
        """End the stream after what is queued."""
        if not self._closed:
            self._closed = True
            self._unsent.put_nowait(None)  # the queue keeps a place for it

    async def __aiter__(self) -> AsyncIterator[Any]:
        """Until closed, then raises ``failure`` if there is one."""
        while (message := await self._unsent.get()) is not None:
            yield message
        if self.failure is not None:
            raise self.failure

    @abstractmethod
    def _overflow(self, message: Any) -> None:
        """There is no room for this message."""


class Streams:
    """All open streams.

    Args:
        farewell: says that this worker is leaving.
    """

    def __init__(self, make: Callable[[], RouterStream], farewell: Any) -> None:
        self._make, self._farewell = make, farewell
        self._open: list[RouterStream] = []
        self._leaving = False

    def add(self) -> RouterStream:
        """Open a stream."""
        stream = self._make()
        self._open.append(stream)
        if self._leaving:
            stream.send(self._farewell)
        return stream

    def leave(self) -> None:
        """Tell every router, and those to come, that this worker is leaving."""
        self._leaving = True
        for stream in self._open:
            stream.send(self._farewell)

    def remove(self, stream: RouterStream) -> bool:
        """Forget a stream; whether its router has no other one left.

        A router that reconnects may open its next stream before the end of the last one is noticed.
        """
        self._open.remove(stream)
        return bool(stream.router_id) and self.latest(stream.router_id) is None

    def close(self) -> None:
        """End all streams after what is queued."""
        for stream in self._open:
            stream.close()

    def __iter__(self) -> Iterator[RouterStream]:
        """Every open stream, including those whose router has not sent a message yet."""
        return iter(self._open)

    def latest(self, router_id: str) -> RouterStream | None:
        """The stream that leads to a router; None if it is gone."""
        return next((stream for stream in reversed(self._open) if stream.router_id == router_id), None)


# The service ----------------------------------------------------------------------------------------------------------


HOUSEKEEPING_S = 5.0
LEFT_POLL_S = 0.05
FORGOTTEN_S = 10.0  # a session of a leaving worker that nobody asks about for so long is nobody's
RETRY_ELSEWHERE_S = 1.0


class Core(Protocol):
    """The sessions; touched by the event loop's thread only."""

    incarnation: str

    @property
    def sessions(self) -> int: ...

    def release(self, session_id: str, lease_epoch: int) -> bool: ...
    def drop_router(self, router_id: str) -> int: ...
    def expire(self, now: float, ttl_s: float | None = None) -> int: ...
    def check_integrity(self) -> None: ...


class Runner(Protocol):
    """Works beside the event loop's other tasks, until cancelled."""

    async def run(self) -> None: ...
    def close(self) -> None: ...


class WorkerService(ABC):
    """Serves one core. The RPCs that are the same for all workers are here.

    ``failed`` is set when a runner or our own code cannot be relied on any more: the process should stop serving and
    exit. ``leaving`` is set by the first ``drain``.

    Args:
        name: for the log, which is the service's own.
        description: the answer to Describe.
        clock: monotonic seconds.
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
        self.failed, self.leaving = asyncio.Event(), asyncio.Event()
        self.incarnation = core.incarnation
        self._name, self._core, self.description, self._log = name, core, description, log
        self._streams, self._runners = streams, runners
        self._clock, self._housekeeping_s = clock, housekeeping_s
        self._complain = Complaints(log)
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def sessions(self) -> int:
        """That it holds."""
        return self._core.sessions

    def start(self) -> None:
        """Start the runners and the housekeeping."""
        work = [runner.run() for runner in self._runners]
        self._tasks = [asyncio.create_task(job) for job in (*work, self._housekeeping())]
        for task in self._tasks:
            task.add_done_callback(self._ended)

    async def drain(self) -> AsyncIterator[int]:
        """Leave: take no more sessions, and have routers open those there are elsewhere. Their rounds go on until then.

        There is no way back. Yields how many sessions are left, whenever that has changed, and ends with 0: it is safe
        to stop then.
        """
        if not self.leaving.is_set():
            self.leaving.set()
            self._leave()
            self._log.info("leaving; sessions left: %d", self._core.sessions)
        left = self._core.sessions
        yield left
        while left:
            await asyncio.sleep(LEFT_POLL_S)
            # Its routers ask about their sessions now, or release them; what they don't know of any more would stay.
            self._core.expire(self._clock(), FORGOTTEN_S)
            if self._core.sessions != left:
                left = self._core.sessions
                yield left

    async def stop(self) -> None:
        """End the streams, so that routers look for another worker, and stop working."""
        self._streams.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for runner in self._runners:
            runner.close()

    # Names and signatures of the RPCs are the stubs'.
    async def Describe(self, request: common.DescribeRequest, context: Context) -> Any:  # noqa: N802
        return self.description

    async def Release(self, request: common.ReleaseRequest, context: Context) -> common.ReleaseResponse:  # noqa: N802
        released = self._core.release(request.session_id, request.lease_epoch)
        self._changed()
        return common.ReleaseResponse(released=released)

    async def Drain(  # noqa: N802
        self, request: common.DrainRequest, context: Context
    ) -> AsyncIterator[common.DrainResponse]:
        async for left in self.drain():
            yield common.DrainResponse(sessions=left)

    async def Rounds(self, request_iterator: AsyncIterator[Any], context: Context) -> AsyncIterator[Any]:  # noqa: N802
        stream = self._streams.add()
        try:
            async with reading(self._read(request_iterator, stream), stream, context):
                async for message in stream:
                    yield message
        finally:
            if self._streams.remove(stream):
                self._gone(stream.router_id, self._core.drop_router(stream.router_id))

    def _leave(self) -> None:
        """Have routers move their sessions."""
        self._streams.leave()

    def _require_staying(self) -> None:
        """Raises Overloaded once this worker is leaving. Nothing may be awaited between this and opening a session."""
        if self.leaving.is_set():
            raise Overloaded(f"{self._name} is leaving, and takes no more sessions", retry_after_s=RETRY_ELSEWHERE_S)

    @abstractmethod
    def _take(self, message: Any, stream: RouterStream) -> None:
        """Submit the rounds of one message, all of them before the loop runs again; send what is answered at once."""

    @abstractmethod
    def _changed(self) -> None:
        """Sessions were opened or released."""

    @abstractmethod
    def _gone(self, router_id: str, dropped: int) -> None:
        """A router's last stream has ended, and so many of its sessions were released."""

    @abstractmethod
    def _wake(self) -> None:
        """There is work for the runners."""

    async def _read(self, requests: AsyncIterator[Any], stream: RouterStream) -> None:
        async for message in requests:
            if message is None:  # see ``runtime.calls``
                continue
            try:
                stream.name(message.router_id)
            except InvalidRequest as error:
                self._complain("a message of nobody's, or of another's on a router's stream: %s", error)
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

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            self._log.error("%s failed: %r", self._name, task.exception(), exc_info=task.exception())
            self.failed.set()


# The process ----------------------------------------------------------------------------------------------------------


def run(service: str, description: str, kind: type[Worker], module: str, arguments: Sequence[str] | None) -> int:
    """Run a worker until SIGTERM or SIGINT; returns the exit code.

    Args:
        module: is imported once the worker holds its port, as it loads torch; its coroutine function ``serve`` takes
            the configuration, the Reservation and a Progress, serves, and returns the exit code.
    """
    options = command.begin(service, description, kind, arguments)
    progress = partial(command.tell, service)
    try:
        config = load(kind, options.config, options.overrides)
        trust_of(config)  # what is wrong with it is told before anything is loaded
        with ExitStack() as held:
            reserve = partial(Reservation, held=options.ports_held)
            place = held.enter_context(closing(reserve("port", config.host, config.port)))
            if config.admin_port is not None:
                admin = held.enter_context(closing(reserve("admin_port", config.admin_host, config.admin_port)))
                config = config.model_copy(update={"admin_port": admin.port})
            if config.health_port is not None:
                held.enter_context(closing(reserve("health_port", config.host, config.health_port)))
            process.announce_address(place.address)
            with command.loading():
                serve: Callable[..., Coroutine[Any, Any, int]] = importlib.import_module(module).serve
            return asyncio.run(serve(config, place, progress))
    except (PacelineError, OSError) as error:
        progress(str(error))
        return command.EXIT_USAGE
    except KeyboardInterrupt:  # while the model was loading
        return command.EXIT_FAILED


def trust_of(config: Worker) -> Trust:
    """Who may call a worker. Raises InvalidRequest if strangers could."""
    metrics_token(config)
    trust = Trust.of(config)
    trust.require("host", config.host)
    if config.admin_port is not None:
        trust.require("admin_host", config.admin_host)
    return trust


def server_at(
    place: Reservation, trust: Trust, side: Side, service_name: str, add: Callable[[grpc.aio.Server], None]
) -> WorkerServer:
    """A worker's server, on the port it holds."""
    return WorkerServer(
        place.host,
        place.port,
        services=(service_name,),
        add=add,
        reuse_port=True,
        interceptors=trust.gate(side),
        certificates=trust.certificates,
    )


async def serve_until_stopped(
    name: str,
    config: Worker,
    server: WorkerServer,
    service: WorkerService,
    *,
    model_id: str,
    shut_down: Callable[[], object],
    pages: Mapping[str, Callable[[], str]],
    announce: Callable[[WorkerService, int], Coroutine[Any, Any, None]],
) -> int:
    """Serve until stopped (0), or until the service has failed or the server has ended (1). Raises OSError: it cannot
    listen.

    Args:
        name: of the service, for the ready line.
        shut_down: the last thing done, in a thread.
        pages: of metrics, by path, for the admin port.
        announce: tells the registry, if there is one, of the service at a port until it is cancelled.
    """
    port = await server.start()
    service.start()
    probed = health_servers(config.host, config.health_port)
    async with _admin_port(config, service, pages) as admin:
        stopped = asyncio.create_task(_until_left(service, stop_signals(), config.leave_s))
        for each in probed:
            await each.start()
        failures = [asyncio.create_task(failure) for failure in (service.failed.wait(), server.ended())]
        if config.registry.redis:
            failures.append(asyncio.create_task(announce(service, port)))
        health = asyncio.create_task(_tell_leaving(service, [server, *probed]))
        process.announce(name, authority(server.host, port), service.incarnation, model_id, admin=admin)
        await asyncio.wait((stopped, *failures), return_when=asyncio.FIRST_COMPLETED)
        broken = any(failure.done() for failure in failures)
        for task in (stopped, health, *failures):
            task.cancel()
        await server.set_serving(False)
        await service.stop()
        await asyncio.gather(asyncio.wait(failures), server.stop(), *(each.stop(0) for each in probed))
    await asyncio.to_thread(shut_down)
    return command.EXIT_FAILED if broken else 0


async def _until_left(service: WorkerService, signals: asyncio.Semaphore, leave_s: float) -> None:
    """The first signal has the worker leave. Returns when it has no session left, in ``leave_s``, or at the second."""
    await signals.acquire()

    async def left() -> None:
        async for _ in service.drain():
            pass

    ends = [asyncio.create_task(end) for end in (left(), signals.acquire())]
    try:
        await asyncio.wait(ends, timeout=leave_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for end in ends:
            end.cancel()


async def _tell_leaving(service: WorkerService, servers: Sequence[WorkerServer]) -> None:
    """Whoever had the worker leave: from then on health checks say that it doesn't serve."""
    await service.leaving.wait()
    for server in servers:
        await server.set_serving(False)


def _admin_port(
    config: Worker, service: WorkerService, pages: Mapping[str, Callable[[], str]]
) -> AbstractAsyncContextManager[str]:
    """Serves the admin port, if one is wanted; its address."""
    if config.admin_port is None:
        return nullcontext("")
    admin = importlib.import_module("paceline.runtime.admin")  # only now: HTTP takes a while to import
    serving: Callable[..., AbstractAsyncContextManager[str]] = admin.serving
    return serving(config, trust_of(config), service, pages)
