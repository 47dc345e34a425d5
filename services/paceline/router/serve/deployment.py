"""The router on Ray Serve.

Serve places the replicas, checks their health and restarts them. Its proxies are disabled: each replica serves clients
directly on the configured host and port, at plain grpc.aio cost and with real status codes.
Import this module only inside a ``RayEnvironment``, because Ray reads environment variables on import.
"""

import asyncio
import contextlib
import io
import logging
import os
import re
import signal
import threading
import time
from pathlib import Path
from typing import Any

import ray
from ray import serve
from ray.exceptions import RayError
from ray.job_config import JobConfig

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.heap import loading
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.runtime.programs.stop_order import SUPERVISOR_VARIABLE
from paceline.common.runtime.rate_limited_log import ErrorRateLimitFilter
from paceline.common.types.errors import Unavailable
from paceline.router.serve import ray_patches
from paceline.router.serve.ray_environment import RayEnvironment, RayStartError
from paceline.router.serve.replica_status import ABORT_GRACE_S, LAST_LINGER_S, LINGER_S, ReplicaStatus

log = logging.getLogger(__name__)

APPLICATION = "router"
_CALL_TIMEOUT_S = 10.0
_SERVE_STOP_S = 30.0  # the longest that one serve.shutdown() waits for the replicas
_REPLACE_TIMEOUT_S = 60.0  # the longest time without any replica
_POLL_S = 0.1
_STATUS_WAIT_S = 2.0
_OBJECT_STORE_BYTES = 80 << 20  # Ray's minimum is 75 MiB; Paceline stores nothing in it
_MAX_ERROR_CHARS = 300
_DAEMONS = ("gcs_server", "raylet")
_LIBRARIES = ("asyncio", "grpc", "uvicorn")  # their errors go to the same log
_LOG_FORMAT = "%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s"


class ServedRouter:
    """The deployment class: a Replica with the hooks that Serve calls. On SIGTERM it drains and exits."""

    async def __init__(  # type: ignore[misc]
        self, config: dict[str, Any], grpc_port: int, http_port: int, log_path: str, *, folder: str
    ) -> None:
        """``folder`` holds the metrics that all replicas share."""
        _log_to(log_path)
        self._draining: asyncio.Task[None] | None = None
        try:
            with loading(collect=False):
                from paceline.router.serve.assembly import build_replica  # noqa: PLC0415  # the host does not need it
            ray_patches.keep_serve_on_loopback()
            self._replica = build_replica(RouterConfig.model_validate(config), grpc_port, http_port, Path(folder))
            self._starting = asyncio.create_task(self._replica.start())
            self._exiting = asyncio.create_task(self._exit_on_sigterm())
            await self._starting
        except Exception:
            log.exception("a replica failed to start")  # Serve reports it only in its session folder
            raise

    async def check_health(self) -> None:
        if self._draining is not None:
            raise Unavailable("this replica is draining")  # so Serve starts its replacement before the drain ends
        try:
            self._replica.check()
        except Exception:
            log.exception("a replica is unhealthy")
            raise

    async def status(self) -> ReplicaStatus:
        """Before the first verifier, this waits a while, so that the host's polling leaves the CPU to the workers."""
        await self._replica.wait_connected(_STATUS_WAIT_S)
        return self._replica.status()

    async def __del__(self) -> None:
        if hasattr(self, "_replica"):  # Serve also calls this after a failed constructor
            await self._drain(LAST_LINGER_S if SUPERVISOR_VARIABLE in os.environ else LINGER_S)  # `serve` is ending

    async def _exit_on_sigterm(self) -> None:
        await _sigterm()
        log.info("received SIGTERM; this replica drains and exits")
        self._starting.cancel()
        try:
            await self._drain(LINGER_S)
        except Exception:
            log.exception("a replica failed to drain")
        ray.kill(ray.get_runtime_context().current_actor)  # Ray would report a plain exit as a crash

    async def _drain(self, linger_s: float) -> None:
        """When all processes are signalled at once, the signal and Serve's shutdown wait for the same drain."""
        if self._draining is None:
            self._draining = asyncio.create_task(self._replica.stop(linger_s))
        await asyncio.shield(self._draining)


class RayRouter:
    """Runs a private Ray instance, Serve and the replicas."""

    def __init__(
        self, config: RouterConfig, grpc_port: Reservation, http_port: Reservation, environment: RayEnvironment
    ) -> None:
        self._config = config
        self._grpc_port = grpc_port
        self._http_port = http_port
        self._environment = environment
        self._stop_timeout_s = config.drain_timeout_s + 2 * ABORT_GRACE_S  # per replica
        self._daemons: list[int] = []
        self._sockets: list[Path] = []  # through which new processes join Ray
        self._handle: Any = None
        self._replica_pids: set[int] = set()
        self._served_at = 0.0  # when a replica was last seen

    def start(self) -> list[ReplicaStatus]:
        """Return once every replica has a verifier. Raises RayStartError, or Unavailable if the replicas fail."""
        deadline = time.monotonic() + self._config.start_timeout_s
        try:
            self._start_ray()
        except Exception as error:  # Ray raises many built-in exception types
            detail = " ".join((str(error) or repr(error)).split())[:_MAX_ERROR_CHARS]
            raise RayStartError(f"Ray did not start (the machine may be overloaded): {detail}") from error
        replicas = self._start_replicas(deadline)
        self._replica_pids = {replica.pid for replica in replicas}
        self._served_at = time.monotonic()
        return replicas

    def _start_ray(self) -> None:
        handler = signal.getsignal(signal.SIGTERM)
        with ray_patches.minimal_head():
            ray.init(
                address="local",
                include_dashboard=False,
                # Replicas reserve no CPUs. This only sets how many workers Ray prestarts: controller plus replicas.
                num_cpus=1 + self._config.replicas,
                object_store_memory=_OBJECT_STORE_BYTES,
                log_to_driver=False,
                logging_level=logging.ERROR,
                # For any other kind of job, Ray puts the working directory first on its workers' import path.
                job_config=JobConfig(_client_job=True),
                _temp_dir=self._environment.ray_folder,
            )
        signal.signal(signal.SIGTERM, handler)  # ray.init installs a handler that aborts the process
        self._daemons = _child_daemons()
        self._sockets = list(Path(self._environment.ray_folder).glob("session_[0-9]*/sockets/*"))
        logging.getLogger("ray.serve").setLevel(logging.WARNING)
        ray_patches.poll_serve_every(_POLL_S)
        ray_patches.skip_disassembly()
        serve.start(proxy_location="Disabled")

    def _start_replicas(self, deadline: float) -> list[ReplicaStatus]:
        deployment = serve.deployment(
            name=APPLICATION,
            num_replicas=self._config.replicas,
            max_ongoing_requests=100_000,
            max_queued_requests=-1,
            graceful_shutdown_wait_loop_s=0.1,
            graceful_shutdown_timeout_s=self._stop_timeout_s,
            health_check_period_s=1,
            max_constructor_retry_count=3,
            ray_actor_options={"num_cpus": 0},
        )(ServedRouter)
        application = deployment.bind(
            self._config.model_dump(),
            self._grpc_port.port,
            self._http_port.port,
            f"/proc/{os.getpid()}/fd/2",
            folder=f"{self._environment.folder}/metrics",
        )
        try:
            self._handle = serve.run(application, name=APPLICATION, route_prefix=None)
        except RuntimeError as error:
            raise Unavailable(f"the router's replicas did not start: {error}") from error
        return self._await_verifiers(deadline)

    def _await_verifiers(self, deadline: float) -> list[ReplicaStatus]:
        """Poll whichever replica Serve picks, until each has reported a verifier."""
        ready: dict[int, ReplicaStatus] = {}
        while len(ready) < self._config.replicas:
            status = self._any_status() or ReplicaStatus(0, "a replica has not responded yet", "")
            if not status.unready_reason:
                ready[status.pid] = status
            elif time.monotonic() > deadline:
                raise Unavailable(
                    f"{status.unready_reason} (waited {self._config.start_timeout_s:g} s; is one running?)"
                )
            else:
                time.sleep(_POLL_S)
        return list(ready.values())

    def _any_status(self) -> ReplicaStatus | None:
        response = self._handle.status.remote()
        try:
            status: ReplicaStatus = response.result(timeout_s=_CALL_TIMEOUT_S)
        except TimeoutError:
            response.cancel()
            return None
        except RayError:  # the replica has exited, and Serve replaces it
            return None
        return status

    def failure(self) -> str:
        """Return why only a new host process can restore service, or an empty string. Call this periodically."""
        if not self.alive:
            return "Ray exited unexpectedly; its logs were deleted with its session folder"
        self._replica_pids = set(filter(_is_running, self._replica_pids))
        if len(self._replica_pids) < self._config.replicas:
            if not self._can_start_processes:
                return f"a replica exited, and Ray cannot replace it because {self._environment.folder} was cleaned"
            with contextlib.suppress(Exception):  # Serve raises many types while it replaces a replica
                if (status := self._any_status()) is not None:
                    self._replica_pids.add(status.pid)
        if self._replica_pids:
            self._served_at = time.monotonic()
        if time.monotonic() - self._served_at > _REPLACE_TIMEOUT_S:
            return f"no replica has run for {_REPLACE_TIMEOUT_S:g} s; see the errors above"
        return ""

    @property
    def alive(self) -> bool:
        """Whether Ray's daemons are running. No replica survives long without them."""
        return all(_daemon_parent(pid) is not None for pid in self._daemons)

    @property
    def _can_start_processes(self) -> bool:
        return all(map(os.path.exists, self._sockets))

    def stop(self) -> None:
        """Drain the replicas and shut Ray down. A dying Ray would hang, so it is left to the reaper."""
        has_nothing_to_drain = not self._replica_pids and not self._can_start_processes
        if not self.alive or has_nothing_to_drain:
            return
        # Ray reports the controller's expected exit as an error, on both streams.
        with contextlib.redirect_stderr(io.StringIO()), contextlib.redirect_stdout(io.StringIO()):
            if ray.is_initialized():
                for _ in range(1 + int(self._stop_timeout_s / _SERVE_STOP_S)):
                    with contextlib.suppress(Exception):
                        serve.shutdown()  # type: ignore[no-untyped-call]
            ray.shutdown()


async def _sigterm() -> None:
    """Return once this process has received SIGTERM, which it inherits blocked from Ray's daemons.

    The signal stays blocked, so Ray's handler never aborts the process, and its tokenizer processes outlast the drain.
    """
    loop = asyncio.get_running_loop()
    received = asyncio.Event()

    def wait() -> None:
        signal.sigwait([signal.SIGTERM])
        loop.call_soon_threadsafe(received.set)

    threading.Thread(target=wait, name="SIGTERM", daemon=True).start()
    await received.wait()


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return True


def _child_daemons() -> list[int]:
    """Return the pids of the Ray daemons that this process started. Empty on systems without /proc."""
    pids = (int(entry.name) for entry in Path("/proc").glob("[0-9]*"))
    return [pid for pid in pids if _daemon_parent(pid) == os.getpid()]


def _daemon_parent(pid: int) -> int | None:
    """Return the parent pid of a live Ray daemon, or None for any other process."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    match = re.match(r"\d+ \((.*)\) [^Z] (\d+)", stat, re.DOTALL)  # pid (name) state parent; Z is a zombie
    return int(match[2]) if match and match[1] in _DAEMONS else None


def _log_to(path: str) -> None:
    """Send a replica's log to the host's standard error. Ray would hide it in its session folder."""
    handler: logging.Handler
    try:
        handler = logging.FileHandler(path, errors="backslashreplace")
    except OSError:  # a socket, or not Linux
        handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter(_LOG_FORMAT))
    handler.addFilter(ErrorRateLimitFilter())
    logging.getLogger("paceline").setLevel(logging.INFO)
    for name in ("paceline", *_LIBRARIES):
        logger = logging.getLogger(name)
        logger.addHandler(handler)
        logger.propagate = False
