"""The router on Ray Serve.

Serve places the replicas, checks their health and restarts them. Its proxies are not started: each replica serves its
clients itself (``serve_replica``), at plain grpc.aio cost, with real status codes, on the host and port it was told.
Import this module only when the environment of ``serve_home.Home`` is set: Ray reads it when it is imported.
"""

from __future__ import annotations

import contextlib
import io
import logging
import os
import signal
import time
from pathlib import Path
from typing import Any

import ray
from ray import serve

from paceline.config.router import RouterConfig
from paceline.router.serve.assembly import replica_of
from paceline.router.serve.head import lean
from paceline.router.serve.home import Home, RayFailed
from paceline.router.serve.replica import LISTEN_ANYWAY_S, TELL_S, Facts
from paceline.runtime.ports import Reservation
from paceline.runtime.rate_limited_log import ErrorRateLimitFilter
from paceline.types.errors import Unavailable

log = logging.getLogger(__name__)

APPLICATION = "router"
_CALL_TIMEOUT_S = 10.0
_SERVE_STOP_S = 30.0  # Serve waits so long for its replicas to stop, and no longer; once they have, it doesn't wait
_POLL_S = 0.1
_OBJECT_STORE_BYTES = 80 << 20  # Ray's minimum is 75 MiB; nothing of ours goes through it
_MAX_WORDS_CHARS = 300
_DAEMONS = ("gcs_server", "raylet")
_LIBRARIES = ("asyncio", "grpc", "uvicorn")  # whose errors are told, too
_LOG_FORMAT = "%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s"


class ServedRouter:
    """The deployment's class: a Replica with the methods Serve looks for."""

    async def __init__(  # type: ignore[misc]
        self, config: dict[str, Any], grpc_port: int, http_port: int, log_path: str, deadline: float, *, folder: str
    ) -> None:
        """
        Args:
            deadline: of the host's start, by the machine's monotonic clock; a later replica has passed it.
            folder: of metrics, which all replicas count in.
        """
        _log_to(log_path)
        self._replica = replica_of(RouterConfig.model_validate(config), grpc_port, http_port, Path(folder))
        await self._replica.start(max(deadline - time.monotonic(), LISTEN_ANYWAY_S))

    async def check_health(self) -> None:
        """Called by Serve every second; a replica that raises is replaced."""
        self._replica.check()

    async def facts(self) -> Facts:
        """Called by the host."""
        return self._replica.facts()

    async def __del__(self) -> None:
        """Called, and awaited, by Serve when it stops the replica."""
        await self._replica.stop()


class RayRouter:
    """Ray, Serve and the replicas, from ``start`` to ``stop``."""

    def __init__(self, config: RouterConfig, grpc_port: Reservation, http_port: Reservation, home: Home) -> None:
        self._config, self._grpc_port, self._http_port, self._home = config, grpc_port, http_port, home
        self._stop_s = config.drain_timeout_s + 2 * TELL_S  # what a replica may take
        self._daemons: list[int] = []

    def start(self) -> list[Facts]:
        """Start; returns when every replica has a target to serve with.

        Raises:
            RayFailed: Ray itself did not get that far.
            Unavailable: the replicas did not.
        """
        deadline = time.monotonic() + self._config.start_timeout_s
        try:
            self._start_ray()
        except Exception as error:  # Ray raises plain ones, of many kinds
            words = " ".join((str(error) or repr(error)).split())[:_MAX_WORDS_CHARS]
            raise RayFailed(f"Ray did not start, as happens where a machine is busy: {words}") from error
        return self._start_replicas(deadline)

    def _start_ray(self) -> None:
        handler = signal.getsignal(signal.SIGTERM)
        with lean():
            ray.init(
                address="local",
                include_dashboard=False,
                # Replicas are placed by count, not by share; it is how many workers Ray starts beforehand, for the
                # controller and the replicas.
                num_cpus=1 + self._config.replicas,
                object_store_memory=_OBJECT_STORE_BYTES,
                log_to_driver=False,
                logging_level=logging.ERROR,
                _temp_dir=self._home.ray_folder,
            )
        signal.signal(signal.SIGTERM, handler)  # ray.init put one of its own there, which aborts the process
        self._daemons = [pid for pid in _children(os.getpid()) if _command(pid) in _DAEMONS]
        logging.getLogger("ray.serve").setLevel(logging.WARNING)
        serve.start(proxy_location="Disabled")

    def _start_replicas(self, deadline: float) -> list[Facts]:
        deployment = serve.deployment(
            name=APPLICATION,
            num_replicas=self._config.replicas,
            max_ongoing_requests=100_000,
            max_queued_requests=-1,
            graceful_shutdown_wait_loop_s=0.1,
            graceful_shutdown_timeout_s=self._stop_s,
            health_check_period_s=1,
            max_constructor_retry_count=3,
            ray_actor_options={"num_cpus": 0},
        )(ServedRouter)
        application = deployment.bind(
            self._config.model_dump(),
            self._grpc_port.port,
            self._http_port.port,
            f"/proc/{os.getpid()}/fd/2",
            deadline,
            folder=f"{self._home.folder}/metrics",
        )
        try:
            handle = serve.run(application, name=APPLICATION, route_prefix=None)
        except RuntimeError as error:
            raise Unavailable(f"the router's replicas did not start: {error}") from error
        return self._await_verifiers(handle, deadline)

    def _await_verifiers(self, handle: Any, deadline: float) -> list[Facts]:
        """Ask whichever replica Serve picks, until each has answered that it has a target."""
        ready: dict[int, Facts] = {}
        while len(ready) < self._config.replicas:
            facts = _ask(handle)
            if not facts.waiting_for:
                ready[facts.pid] = facts
            elif time.monotonic() > deadline:
                raise Unavailable(f"{facts.waiting_for} (waited {self._config.start_timeout_s:g} s; is one running?)")
            else:
                time.sleep(_POLL_S)
        return list(ready.values())

    @property
    def alive(self) -> bool:
        """Whether Ray's own daemons are; without them no replica lives for long."""
        return all(_command(pid) in _DAEMONS for pid in self._daemons)

    def stop(self) -> None:
        """Have the replicas leave, end Ray. One that is dying is left to the janitor: asked to shut down, it hangs."""
        if not self.alive:
            return
        with contextlib.redirect_stderr(io.StringIO()):  # Ray reports that the controller it ends has ended
            if ray.is_initialized():
                for _ in range(1 + int(self._stop_s / _SERVE_STOP_S)):
                    with contextlib.suppress(Exception):
                        serve.shutdown()  # type: ignore[no-untyped-call]
            ray.shutdown()


def _ask(handle: Any) -> Facts:
    try:
        facts: Facts = handle.facts.remote().result(timeout_s=_CALL_TIMEOUT_S)
    except TimeoutError:
        return Facts(0, "a replica has not answered yet", "")
    return facts


def _children(pid: int) -> list[int]:
    """Child processes; none where there is no /proc."""
    stats = (entry.parent.name for entry in Path("/proc").glob("[0-9]*/stat"))
    return [int(name) for name in stats if _stat(int(name))[1:2] == [str(pid)]]


def _command(pid: int) -> str:
    """The name of a live process; empty for one that has ended."""
    if _stat(pid)[:1] in ([], ["Z"]):
        return ""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text(encoding="utf-8").strip()
    return ""


def _stat(pid: int) -> list[str]:
    """State, parent and so on; empty for a process that is gone."""
    with contextlib.suppress(OSError):
        # The name stands before, in parentheses, and may hold anything.
        return Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()
    return []


def _log_to(path: str) -> None:
    """Have a replica's log lines where the host's are; Ray would hide them in its session folder."""
    stream: logging.Handler
    try:
        stream = logging.FileHandler(path)
    except OSError:  # a socket, or not Linux
        stream = logging.StreamHandler()
    stream.setFormatter(logging.Formatter(_LOG_FORMAT))
    stream.addFilter(ErrorRateLimitFilter())
    logging.getLogger("paceline").setLevel(logging.INFO)
    for name in ("paceline", *_LIBRARIES):
        logger = logging.getLogger(name)
        logger.addHandler(stream)
        logger.propagate = False
