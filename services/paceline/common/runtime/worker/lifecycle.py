"""A worker process, from reserving its ports to draining on a signal."""

import asyncio
import importlib
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, closing, nullcontext
from functools import partial
from typing import Any

import grpc
import uvloop

from paceline.common.config.common import WorkerConfig
from paceline.common.config.loading import load
from paceline.common.runtime.machine.heap import loading, release_free_memory
from paceline.common.runtime.machine.ports import Reservation, authority
from paceline.common.runtime.programs import command, process
from paceline.common.runtime.programs.memory_guard import exit_before_oom
from paceline.common.runtime.programs.pulse import send_pulses
from paceline.common.runtime.programs.stop_order import wait_for_turn
from paceline.common.runtime.rpc.server import WorkerServer, health_servers, stop_signals
from paceline.common.runtime.rpc.trust import Trust, metrics_token
from paceline.common.runtime.worker.service import WorkerService
from paceline.common.types.errors import PacelineError
from paceline.common.types.workers import Side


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
            with exit_before_oom(progress), loading(collect=False):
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
        pulses = asyncio.create_task(send_pulses())
        await asyncio.sleep(0)  # the first pulse precedes the ready line
        process.announce(name, authority(server.host, port), service.incarnation, model_id, admin=admin)
        await asyncio.wait((stopped, *failures), return_when=asyncio.FIRST_COMPLETED)
        failed = any(failure.done() for failure in failures)
        for task in (stopped, health, *failures, *([pulses] if failed else [])):  # a failed engine may never close
            task.cancel()
        await server.set_serving(False)
        await service.stop()
        await asyncio.gather(
            asyncio.wait(failures), server.stop(), *(health_server.stop(0) for health_server in probe_servers)
        )
    await asyncio.to_thread(shut_down)
    pulses.cancel()
    return command.EXIT_FAILED if failed else 0


async def _wait_for_shutdown(service: WorkerService, signals: asyncio.Semaphore, drain_timeout_s: float) -> None:
    """Drain on the first signal. Return when no session is left, after the timeout, or on a second signal."""
    await signals.acquire()
    await wait_for_turn(signals)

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
    from paceline.common.runtime.worker import admin  # noqa: PLC0415  # the HTTP stack is slow to import

    return admin.serving(config, load_worker_trust(config), service, pages)
