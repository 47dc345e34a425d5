"""A whole cluster on this machine: draft workers, target verifiers and the router as child processes.

    async with LocalCluster(ClusterSpec(drafts=2)) as cluster:
        print(cluster.http_url, cluster.grpc_address, cluster.processes)

``LocalWorkers`` is the same without the router.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
import signal
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import yaml

from paceline.config.router import RouterConfig
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.loader.footprint import file_bytes
from paceline.local.cache import CacheSection, Keeping
from paceline.local.child import ChildState, Observer, ProcessSpec
from paceline.local.memory import MemoryPlan, plan_memory
from paceline.local.preflight import check_draft_model, fetch_models
from paceline.local.spec import ClusterSpec, Configurations
from paceline.local.supervisor import Supervisor
from paceline.runtime import trust
from paceline.runtime.command import Progress
from paceline.runtime.ports import is_everywhere, require_free
from paceline.runtime.process import ReadyLine
from paceline.types.errors import NotFound, Unavailable

__all__ = ["ClusterSpec", "LocalCluster", "LocalWorkers", "ProcessInfo"]

_POOLS = ("verifier", "draft")
_SLOWEST_LOAD_BYTES_PER_S = 1 << 20  # weights are hashed, checked, packed and timed, perhaps from a network disk
_STOP_STAGES = {"router": 0, "draft": 1, "verifier": 2}


@dataclass(frozen=True, slots=True)
class ProcessInfo:
    """A process of the cluster as it is now."""

    service: str
    address: str
    pid: int | None
    """None while it is down."""
    model_id: str
    state: ChildState
    restarts: int
    replicas: tuple[int, ...] = ()
    """Process ids of a router's replicas, as they were when it got ready."""
    admin: str = ""
    """A worker's admin port, host:port, if it has one."""


class LocalWorkers:
    """Draft workers and target verifiers. ``async with`` starts them and leaves no process behind."""

    def __init__(self, spec: ClusterSpec, *, observe: Observer = lambda *_: None) -> None:
        self.spec = spec
        self.log_dir = spec.log_dir or Path(tempfile.gettempdir())  # a folder in it, once started
        self.cluster_token_file = ""
        """File with the token the workers want, once started; empty if they take it from the environment, too."""
        self.start_timeout_s = spec.start_timeout_s
        """For each process to get ready; ``prepare`` extends it by the size of the models."""
        self._temporary = False
        self._observe = observe
        self._changed = asyncio.Event()
        self._configurations = Configurations(spec)
        self._keeping: Keeping | None = None
        self._supervisor = Supervisor(self.log_dir, observe=self._on_change, grace_s=spec.stop_grace_s)
        self._any_failed = False
        self._memory: MemoryPlan = {}

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.stop()

    def prepare(self, progress: Progress) -> None:
        """Download and check the models, and divide memory among the workers. Blocks; optional before ``start``.

        Raises:
            InvalidRequest: the specification is wrong, the draft model does not fit the target, or memory is short.
            Unavailable: a model cannot be downloaded.
        """
        self._configurations.check()
        fetched, engines = fetch_models(self.models, progress), self._configurations.engines()
        if "draft" in engines:
            check_draft_model(engines["draft"].model, engines["verifier"].model, fetched)
        self._memory = plan_memory(self.spec, fetched, available_bytes())
        to_load = sum(map(file_bytes, fetched.values())) * max(self.spec.verifiers, self.spec.drafts)
        self.start_timeout_s = self.spec.start_timeout_s + to_load // _SLOWEST_LOAD_BYTES_PER_S

    async def start(self) -> None:
        """Start everything side by side; returns when all of it serves.

        Raises:
            InvalidRequest: the specification is wrong; nothing was started.
            StartFailed: a process did not get ready; the others are stopped.
        """
        self._configurations.check()
        try:
            self._make_log_dir()
            self._make_token()
            await self._start_services()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Stop everything in order: router, draft workers, target verifiers."""
        await self._supervisor.stop()
        if self._keeping is not None:
            await self._keeping.stop()
        if self._temporary and not self._any_failed:
            shutil.rmtree(self.log_dir, ignore_errors=True)

    def kill_now(self) -> None:
        """SIGKILL everything at once, without waiting; the logs stay."""
        self._any_failed = True
        self._supervisor.kill_now()
        if self._keeping is not None:
            self._keeping.kill_now()

    async def kill(self, name: str, number: signal.Signals = signal.SIGKILL) -> None:
        """Kill one process and return when it is gone.

        A worker comes back on its port unless ``spec.restart`` is NEVER. Raises NotFound if there is no such process.
        """
        if name not in self._supervisor.children:
            raise NotFound(f"process {name}: expected one of {', '.join(self._supervisor.children)}")
        await self._supervisor.children[name].kill(number)

    async def until_ready(self, name: str, timeout_s: float = 60.0) -> None:
        """Wait for a killed worker to be back. Raises Unavailable if it isn't in time."""
        await self._supervisor.children[name].until(ChildState.READY, timeout_s)

    async def failed(self) -> str:
        """Wait until the cluster can't serve any more, and say why: no router, or no target verifier left."""
        while True:
            down = {name for name, info in self.processes.items() if info.state is ChildState.FAILED}
            pools = [{name for name in self.processes if name.startswith(kind)} for kind in ("router", "verifier")]
            for pool in pools:
                if pool and pool <= down:
                    return f"{', '.join(sorted(pool))}: expected it to stay up; its log is in {self.log_dir}"
            self._changed.clear()
            await self._changed.wait()

    @property
    def models(self) -> tuple[str, ...]:
        """Names of the models the workers load."""
        return self._configurations.models()

    @property
    def sharing(self) -> str:
        """How the workers share this machine's CPUs, for people."""
        return self._configurations.sharing()

    @property
    def processes(self) -> dict[str, ProcessInfo]:
        """Processes that were ready once, by name: verifier-0, draft-0, router."""
        return {
            name: ProcessInfo(
                child.ready.service,
                child.ready.address,
                child.pid,
                child.ready.model_id,
                child.state,
                child.restarts,
                child.ready.pids,
                child.ready.admin,
            )
            for name, child in self._supervisor.children.items()
            if child.ready is not None
        }

    @property
    def redis_url(self) -> str:
        """Of the server that workers keep things in; empty if there is none."""
        return "" if self._keeping is None else self._keeping.redis

    @property
    def verifiers(self) -> tuple[str, ...]:
        """Addresses of the target verifiers."""
        return self._addresses("verifier")

    @property
    def drafts(self) -> tuple[str, ...]:
        """Addresses of the draft workers."""
        return self._addresses("draft")

    def _addresses(self, kind: str) -> tuple[str, ...]:
        return tuple(info.address for name, info in self.processes.items() if name.startswith(f"{kind}-"))

    async def _start_services(self) -> None:
        await self._supervisor.start(*await self._workers())

    async def _workers(self) -> list[ProcessSpec]:
        """What to start, now that it is known where they keep what others may use again."""
        section = self._configurations.of("cache", {})
        assert isinstance(section, CacheSection)
        free_cpus = self._configurations.free_cpus()
        self._keeping = Keeping(section, free_cpus=free_cpus, restart=self.spec.restart, observe=self._on_change)
        await self._keeping.start()
        names = [f"verifier-{index}" for index in range(self.spec.verifiers)]
        names += [f"draft-{index}" for index in range(self.spec.drafts)]
        return [self._process(name, {}) for name in names]

    def _process(self, name: str, values: Mapping[str, Any]) -> ProcessSpec:
        service = name.partition("-")[0]
        kept = {} if self._keeping is None else self._keeping.defaults(service)
        defaults = {trust.FIELD: self.cluster_token_file, **kept, **self._memory.get(service, {})}
        path = self._private(f"{name}.yaml")  # the URL of a Redis may hold a password
        path.write_text(yaml.safe_dump(self._configurations.of(service, values, defaults).model_dump(mode="json")))
        return ProcessSpec(
            name,
            (*self.spec.commands[service], "--config", str(path)),
            ready_timeout_s=self.start_timeout_s,
            restart=self.spec.restart,
            stop_stage=_STOP_STAGES[service],
        )

    def _make_log_dir(self) -> None:
        if self.spec.log_dir is None:
            self.log_dir = Path(tempfile.mkdtemp(prefix="paceline-"))
            self._temporary = True
        else:
            self.log_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._supervisor.log_dir = self.log_dir

    def _make_token(self) -> None:
        """Have the processes know each other by a file: command lines are there for all to see."""
        if os.environ.get(trust.VARIABLE):
            return
        path = self._private("token")
        path.write_text(secrets.token_urlsafe(32))
        self.cluster_token_file = str(path.absolute())

    def _private(self, name: str) -> Path:
        """An empty file that only its owner can read."""
        path = self.log_dir / name
        path.unlink(missing_ok=True)  # an earlier cluster's
        path.touch(mode=0o600, exist_ok=False)
        return path

    def _on_change(self, name: str, state: ChildState, detail: str) -> None:
        self._any_failed |= state is ChildState.FAILED
        self._changed.set()
        self._observe(name, state, detail)


class LocalCluster(LocalWorkers):
    """The workers and a router that serves them."""

    http_url = ""
    """Base URL of the HTTP ingress, once started."""
    router: ReadyLine | None = None
    """The router's ready line, once started."""

    @property
    def grpc_address(self) -> str:
        """host:port of the gRPC ingress. Raises Unavailable before the start."""
        if self.router is None:
            raise Unavailable("cluster: expected it to be started; await start() first")
        return _reachable(self.router.address)

    async def _start_services(self) -> None:
        asked = self._configurations.of("router", {})
        assert isinstance(asked, RouterConfig)
        # The router checks too, but only once the workers have been started.
        require_free("http_port", asked.http_host, asked.http_port)
        require_free("grpc_port", asked.grpc_host, asked.grpc_port)
        self._supervisor.grace_s = self.spec.stop_grace_s + asked.drain_timeout_s
        *_, self.router = await self._supervisor.start(*await self._workers(), last=self._router)
        self.http_url = f"http://{_reachable(self.router.http)}"

    def _router(self, workers: Mapping[str, str]) -> ProcessSpec:
        """The router, which waits for the workers' models while they load. workers: addresses by name."""
        pools = {kind: [workers[name] for name in workers if name.startswith(f"{kind}-")] for kind in _POOLS}
        values = {
            "verifiers": pools["verifier"],
            "drafts": pools["draft"],
            "start_timeout_s": self.start_timeout_s,
        }
        return self._process("router", values)


def _reachable(address: str) -> str:
    """An address to call, of one that may stand for all interfaces."""
    host, _, port = address.rpartition(":")
    return f"127.0.0.1:{port}" if is_everywhere(host) else address
