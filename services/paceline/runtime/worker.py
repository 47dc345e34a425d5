"""Code shared by draft workers and verifiers: round streams, the base service and the process lifecycle."""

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
import uvloop

from paceline.config.common import WorkerConfig
from paceline.config.loading import load
from paceline.runtime import command, process
from paceline.runtime.calls import Context, abort_on_error
from paceline.runtime.heap import loading, release_free_memory
from paceline.runtime.ports import Reservation, authority
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.runtime.server import WorkerServer, health_servers, stop_signals
from paceline.runtime.trust import Trust, metrics_token
from paceline.types.errors import InvalidRequest, PacelineError, draining_refusal
from paceline.types.workers import Side
from paceline.v1 import common_pb2 as common

# Streams --------------------------------------------------------------------------------------------------------------
# Bidirectional calls, such as a router's round stream.


MAX_UNSENT = 1024  # messages; more than any credit, so a full queue means that the router is stuck


class ResponseStream(Protocol):
    """The response side of a call. It may deliver queued messages after ``close``."""

    def close(self) -> None: ...


@asynccontextmanager
async def reading(
    requests: Coroutine[Any, Any, None], responses: ResponseStream, context: Context
) -> AsyncIterator[None]:
    """Run the ``requests`` reader concurrently with the block, which sends the responses.

    The responses are closed when the reader ends, and the reader is cancelled when the block ends. An error in either
    aborts the call.
    """
    reader = asyncio.create_task(requests)
    reader.add_done_callback(lambda _: responses.close())
    try:
        async with abort_on_error(context):
            yield
            if reader.done() and not reader.cancelled():
                reader.result()
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)


class RouterStream(ABC):
    def __init__(self, max_unsent: int = MAX_UNSENT) -> None:
        self.router_id = ""  # set by the first message
        self.num_received_tasks = 0
        self.failure: Exception | None = None  # set if the stream ended abnormally
        self._unsent: asyncio.Queue[Any] = asyncio.Queue(max_unsent + 1)
        self._max_unsent = max_unsent
        self._closed = False

    def name(self, router_id: str) -> None:
        """Bind the stream to a router. Raises InvalidRequest if the id is empty or differs from the bound one."""
        if not router_id or self.router_id not in ("", router_id):
            raise InvalidRequest("router_id", expected=self.router_id or "a router id", got=router_id)
        self.router_id = router_id

    def send(self, message: Any) -> None:
        """Queue a message, or call ``_overflow`` if the router has stopped reading."""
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
            self._unsent.put_nowait(None)  # the queue has one spare slot for this sentinel

    async def __aiter__(self) -> AsyncIterator[Any]:
        """Yield messages until closed, then raise ``failure`` if it is set."""
        while (message := await self._unsent.get()) is not None:
            yield message
        if self.failure is not None:
            raise self.failure

    @abstractmethod
    def _overflow(self, message: Any) -> None:
        """Handle a message that does not fit in the queue."""


class Streams:
    """All open router streams. ``drain_notice`` is the message that announces draining."""

    def __init__(self, make: Callable[[], RouterStream], drain_notice: Any) -> None:
        self._make = make
        self._drain_notice = drain_notice
        self._open: list[RouterStream] = []
        self._draining = False

    def add(self) -> RouterStream:
        stream = self._make()
        self._open.append(stream)
        if self._draining:
            stream.send(self._drain_notice)
        return stream

    def notify_draining(self) -> None:
        """Send the drain notice to all current and future streams."""
        self._draining = True
        for stream in self._open:
            stream.send(self._drain_notice)

    def remove(self, stream: RouterStream) -> bool:
        """Remove a stream and return whether it was its router's last.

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
        """Return a router's newest stream, or None if it has disconnected."""
        return next((stream for stream in reversed(self._open) if stream.router_id == router_id), None)


# The service ----------------------------------------------------------------------------------------------------------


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
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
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
            if message is None:  # undecodable; see ``runtime.calls``
                continue
            stream.num_received_tasks += len(message.tasks)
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


# The process ----------------------------------------------------------------------------------------------------------


def run(service: str, description: str, kind: type[WorkerConfig], module: str, arguments: Sequence[str] | None) -> int:
    """Run a worker until SIGTERM or SIGINT; returns the exit code.

    Args:
        module: Imported only after the port is reserved, because it loads torch. Its coroutine function ``serve``
            takes the config, the Reservation and a Progress, and returns the exit code.
    """
    options = command.init_service(service, description, kind, arguments)
    progress = partial(command.log_line, service)
    try:
        config = load(kind, options.config, options.overrides)
        load_worker_trust(config)  # report credential errors before loading the model
        with ExitStack() as held:
            reserve = partial(Reservation, held=options.ports_held)
            reservation = held.enter_context(closing(reserve("port", config.host, config.port)))
            if config.admin_port is not None:
                admin = held.enter_context(closing(reserve("admin_port", config.admin_host, config.admin_port)))
                config = config.model_copy(update={"admin_port": admin.port})
            if config.health_port is not None:
                held.enter_context(closing(reserve("health_port", config.host, config.health_port)))
            process.announce_address(reservation.address)
            with loading(collect=False):
                serve: Callable[..., Coroutine[Any, Any, int]] = importlib.import_module(module).serve
            # Waking asyncio's own loop from the engine's thread gives up the GIL, which delays the next step.
            return uvloop.run(serve(config, reservation, progress))
    except (PacelineError, OSError) as error:
        progress(str(error))
        return command.EXIT_USAGE
    except KeyboardInterrupt:  # while the model was loading
        return command.EXIT_FAILED


def load_worker_trust(config: WorkerConfig) -> Trust:
    """Load a worker's credentials. Raises InvalidRequest if it would be exposed without authentication."""
    metrics_token(config)
    trust = Trust.of(config)
    trust.require("host", config.host)
    if config.admin_port is not None:
        trust.require("admin_host", config.admin_host)
    return trust


def create_worker_server(
    reservation: Reservation, trust: Trust, side: Side, service_name: str, add: Callable[[grpc.aio.Server], None]
) -> WorkerServer:
    return WorkerServer(
        reservation.host,
        reservation.port,
        services=(service_name,),
        add=add,
        reuse_port=True,
        interceptors=trust.gate(side),
        certificates=trust.certificates,
    )


async def serve_until_stopped(
    name: str,
    config: WorkerConfig,
    server: WorkerServer,
    service: WorkerService,
    *,
    model_id: str,
    shut_down: Callable[[], object],
    pages: Mapping[str, Callable[[], str]],
    announce: Callable[[WorkerService, int], Coroutine[Any, Any, None]],
) -> int:
    """Serve until stopped (exit code 0) or until the service or server fails (1). Raises OSError if it cannot listen.

    Args:
        name: The service name in the ready line.
        shut_down: Called last, in a thread.
        pages: Metrics renderers by path, for the admin port.
        announce: Advertises the service and port to the registry, if one is configured, until cancelled.
    """
    release_free_memory()
    port = await server.start()
    service.start()
    probe_servers = health_servers(config.host, config.health_port)
    async with _admin_port(config, service, pages) as admin:
        stopped = asyncio.create_task(_wait_for_shutdown(service, stop_signals(), config.drain_timeout_s))
        for health_server in probe_servers:
            await health_server.start()
        failures = [asyncio.create_task(failure) for failure in (service.failed.wait(), server.ended())]
        if config.registry.redis:
            failures.append(asyncio.create_task(announce(service, port)))
        health = asyncio.create_task(_report_draining(service, [server, *probe_servers]))
        process.announce(name, authority(server.host, port), service.incarnation, model_id, admin=admin)
        await asyncio.wait((stopped, *failures), return_when=asyncio.FIRST_COMPLETED)
        failed = any(failure.done() for failure in failures)
        for task in (stopped, health, *failures):
            task.cancel()
        await server.set_serving(False)
        await service.stop()
        await asyncio.gather(
            asyncio.wait(failures), server.stop(), *(health_server.stop(0) for health_server in probe_servers)
        )
    await asyncio.to_thread(shut_down)
    return command.EXIT_FAILED if failed else 0


async def _wait_for_shutdown(service: WorkerService, signals: asyncio.Semaphore, drain_timeout_s: float) -> None:
    """Drain on the first signal. Return when no session is left, after the timeout, or on a second signal."""
    await signals.acquire()

    async def drained() -> None:
        async for _ in service.drain():
            pass

    ends = [asyncio.create_task(end) for end in (drained(), signals.acquire())]
    try:
        await asyncio.wait(ends, timeout=drain_timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for end in ends:
            end.cancel()


async def _report_draining(service: WorkerService, servers: Sequence[WorkerServer]) -> None:
    """Report NOT_SERVING to health checks once draining starts, whatever triggered it."""
    await service.draining.wait()
    for server in servers:
        await server.set_serving(False)


def _admin_port(
    config: WorkerConfig, service: WorkerService, pages: Mapping[str, Callable[[], str]]
) -> AbstractAsyncContextManager[str]:
    """Serve the admin port, if configured, and yield its address."""
    if config.admin_port is None:
        return nullcontext("")
    admin = importlib.import_module("paceline.runtime.admin")  # lazy: the HTTP stack is slow to import
    serving: Callable[..., AbstractAsyncContextManager[str]] = admin.serving
    return serving(config, load_worker_trust(config), service, pages)
