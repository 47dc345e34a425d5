"""``python -m paceline.router``: the host process, which runs Ray Serve and the router replicas."""

import fcntl
import logging
import os
import signal
import socket
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from types import FrameType

from paceline.common.config.loading import load
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.heap import loading
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.runtime.programs import command, process
from paceline.common.runtime.programs.command import EXIT_FAILED, EXIT_RETRY, EXIT_USAGE
from paceline.common.types.errors import InvalidRequest, PacelineError
from paceline.router.serve.checks import check_config
from paceline.router.serve.ray_environment import RayEnvironment, RayStartError
from paceline.router.shared_state import former_redis_url, is_network_redis

DESCRIPTION = "Run a router, which serves the gRPC and OpenAI-compatible HTTP APIs and schedules rounds on the workers."
STOP_TIMEOUT_S = 20.0  # for Ray to shut down, in addition to the drain timeout; remaining processes are then killed
_POLL_S = 0.5
_LOG_FORMAT = "%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s"


class _Stopped(BaseException):
    """Raised in the main thread on SIGTERM or SIGINT, so that a signal also interrupts start-up."""


def main(arguments: Sequence[str] | None = None) -> int:
    options = command.init_service(
        "router", DESCRIPTION, RouterConfig, arguments, level=logging.WARNING, log_format=_LOG_FORMAT
    )
    _append_to_logs()
    try:
        for number in process.handled_signals(signal.SIGTERM, signal.SIGINT):
            signal.signal(number, _raise_stopped)
        config = load(RouterConfig, options.config, options.overrides)
        check_config(config, lambda warning: command.log_line("router", process.WARNING + warning))
        return _serve(config, parent_holds_ports=options.ports_held)
    except PacelineError as error:
        command.log_line("router", str(error))
        if isinstance(error, InvalidRequest):
            return EXIT_USAGE
        return EXIT_RETRY if isinstance(error, RayStartError) else EXIT_FAILED
    except _Stopped, SystemExit:  # Ray's own SIGTERM handler raises SystemExit during start-up
        return 0


def _serve(config: RouterConfig, *, parent_holds_ports: bool) -> int:
    with ExitStack() as stack:
        reserve = partial(Reservation, held=parent_holds_ports)
        grpc_port = stack.enter_context(closing(reserve("grpc_port", config.grpc_host, config.grpc_port)))
        http_port = stack.enter_context(closing(reserve("http_port", config.http_host, config.http_port)))
        if config.health_port is not None:
            stack.enter_context(closing(reserve("health_port", config.grpc_host, config.health_port)))
        if not config.state_redis and is_network_redis(former_redis_url(config)):
            from paceline.router.serve.sole_router import sole_router  # noqa: PLC0415  # redis-py is slow to import

            stack.enter_context(sole_router(config, f"{socket.gethostname()} ({http_port.address})"))
        environment = stack.enter_context(RayEnvironment())
        stack.callback(_ignore_signals)
        with loading(collect=False):
            from paceline.router.serve.deployment import RayRouter  # noqa: PLC0415  # Ray reads os.environ on import
        router = RayRouter(config, grpc_port, http_port, environment)
        replicas = router.start()  # if this fails there is nothing to drain, and the reaper cleans up
        stack.callback(_stop_with_timeout, router.stop, config.drain_timeout_s + STOP_TIMEOUT_S)
        for warning in replicas[0].warnings:
            command.log_line("router", process.WARNING + warning)
        pids = [replica.pid for replica in replicas]
        process.announce(
            "router", grpc_port.address, uuid.uuid4().hex, replicas[0].model_id, http=http_port.address, pids=pids
        )
        while not (failure := router.failure()):
            time.sleep(_POLL_S)
    command.log_line("router", failure)
    return EXIT_FAILED


def _append_to_logs() -> None:
    """Replicas write to the same file; a shell's ``> file`` would have this process overwrite their lines."""
    for stream in (1, 2):
        with suppress(OSError):
            fcntl.fcntl(stream, fcntl.F_SETFL, fcntl.fcntl(stream, fcntl.F_GETFL) | os.O_APPEND)


def _stop_with_timeout(stop: Callable[[], None], timeout_s: float) -> None:
    """Stop in a thread, because Ray may never return. The reaper kills whatever is left."""
    _ignore_signals()
    thread = threading.Thread(target=stop, name="stop", daemon=True)
    thread.start()
    thread.join(timeout_s)


def _raise_stopped(number: int, frame: FrameType | None) -> None:
    _ignore_signals()  # shutdown has begun
    raise _Stopped


def _ignore_signals() -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)


if __name__ == "__main__":
    command.exit_now(main())
