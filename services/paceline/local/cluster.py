"""Runs draft workers, verifiers and the router as child processes on this machine.

    async with LocalCluster(ClusterSpec(drafts=2)) as cluster:
        print(cluster.http_url, cluster.grpc_address, cluster.processes)

``LocalWorkers`` is the same without the router.
"""

import asyncio
import os
import secrets
import signal
from collections.abc import Coroutine, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, cast

import yaml

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.ports import is_everywhere, require_free
from paceline.common.runtime.programs.command import Progress
from paceline.common.runtime.programs.process import ReadyLine
from paceline.common.runtime.rpc import trust
from paceline.common.types.errors import NotFound, PacelineError, StartFailed, Unavailable
from paceline.engine.loader.resolver import LocalModel
from paceline.local.api_keys import keys_file_text
from paceline.local.cache import CacheSection, SharedCache
from paceline.local.child import ChildState, Observer, ProcessSpec
from paceline.local.drafter_trial import SPEED_VERDICTS, is_too_slow, wait_for_verdicts
from paceline.local.managed_redis import ManagedRedis
from paceline.local.orphans import reap_orphans
from paceline.local.planner import ClusterPlanner, Trial
from paceline.local.run_folder import API_KEYS_FILE, RunFolder
from paceline.local.spec import ClusterSpec, Configurations
from paceline.local.state_server import needs_state_server, start_state_server
from paceline.local.supervisor import Supervisor

__all__ = ["ClusterSpec", "LocalCluster", "LocalWorkers", "ProcessInfo"]

_STOP_STAGES = {"router": 0, "learner": 0, "draft": 1, "verifier": 2}


@dataclass(frozen=True, slots=True)
class ProcessInfo:
    service: str
    address: str
    pid: int | None  # None while it is down
    model_id: str
    state: ChildState
    restarts: int
    replicas: tuple[int, ...] = ()  # process ids of a router's replicas when it became ready
    admin: str = ""  # host:port of a worker's admin port, if it has one


class LocalWorkers:
    """Draft workers and verifiers. ``async with`` starts them and leaves no process behind."""

    def __init__(self, spec: ClusterSpec, *, observe: Observer = lambda *_: None) -> None:
        self._planner = ClusterPlanner(spec)
        self._folder = RunFolder(spec.log_dir)
        self.cluster_token_file = ""  # set by ``start``, unless the token comes from the environment
        self.is_stopping = False
        self._observe = observe
        self._changed = asyncio.Event()
        self._cache: SharedCache | None = None
        self._state: ManagedRedis | None = None
        self._supervisor = Supervisor(self.log_dir, observe=self._on_change, grace_s=spec.stop_grace_s)
        self._any_failed = False
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.stop()

    def prepare(self, progress: Progress) -> None:
        """Run ``ClusterPlanner.prepare``. Blocks; optional before ``start``."""
        self._planner.prepare(progress)

    async def start(self) -> None:
        """Start all processes concurrently and wait until they are ready.

        Raises:
            InvalidRequest: the specification is wrong; nothing was started.
            StartFailed: a process did not become ready; the others are stopped.
        """
        self.is_stopping = False
        await asyncio.to_thread(self._planner.complete)
        try:
            self._folder.create()
            self._supervisor.log_dir = self.log_dir
            self._write_token()
            self._run_task("upkeep of the log folder", self._folder.maintain())
            if os.getpid() == 1:
                self._run_task("reaping of orphans", reap_orphans())
            await self._start_with_or_without_drafter()
        except BaseException:
            await self.stop()
            raise

    async def _start_with_or_without_drafter(self) -> None:
        """A head or draft model that the user did not ask for must not keep the target from starting."""
        try:
            await self._start_services()
        except StartFailed as error:
            failure = f"{error.name} did not start; see {self.log_dir / error.name}.log"
            is_verifier = error.name.startswith("verifier-")
            if not (is_verifier and await asyncio.to_thread(self._planner.drop_drafter, failure)):
                raise
            self._supervisor.children.clear()  # it has stopped them
            await self._stop_servers()
            await self._start_with_or_without_drafter()

    def prepare_to_stop(self) -> None:
        """From now on nothing restarts, and workers serve until their turn in ``stop``."""
        self.is_stopping = True
        for task in self._tasks:
            task.cancel()
        self._supervisor.prepare_to_stop()
        for server in self._servers:
            server.prepare_to_stop()

    async def stop(self) -> None:
        """Stop the router, then the draft workers, then the verifiers."""
        self.prepare_to_stop()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._supervisor.stop()
        await self._stop_servers()
        self._folder.close(keep=self._any_failed)

    @property
    def _servers(self) -> list[SharedCache | ManagedRedis]:
        return [server for server in (self._cache, self._state) if server is not None]

    async def _stop_servers(self) -> None:
        for server in self._servers:
            await server.stop()
        self._state = None

    def kill_now(self) -> None:
        """Send SIGKILL to every process without waiting. The logs are kept."""
        self._any_failed = True
        self._supervisor.kill_now()
        for server in self._servers:
            server.kill_now()

    async def kill(self, name: str, signum: signal.Signals = signal.SIGKILL) -> None:
        """Kill one process and wait for it to exit.

        It restarts on the same port unless ``spec.restart`` is NEVER. Raises NotFound if there is no such process.
        """
        if name not in self._supervisor.children:
            raise NotFound(f"process {name}: expected one of {', '.join(self._supervisor.children)}")
        await self._supervisor.children[name].kill(signum)

    async def failed(self) -> str:
        """Wait until the router, all verifiers or a task of this process have failed for good, and return why."""
        while True:
            for task in self._tasks:
                if task.done() and not task.cancelled() and task.exception() is not None:
                    return f"the {task.get_name()} failed: {task.exception()!r}"
            if self._state is not None and self._state.failure:
                return f"the routers' state server will not be restarted: {self._state.failure}"
            down = {name for name, info in self.processes.items() if info.state is ChildState.FAILED}
            pools = [{name for name in self.processes if name.startswith(kind)} for kind in ("router", "verifier")]
            for pool in pools:
                if pool and pool <= down:
                    names = ", ".join(sorted(pool))
                    cause = self._supervisor.children[min(pool)].detail
                    return f"{names}: exited and will not be restarted; see the logs in {self.log_dir}\n{cause}"
            self._changed.clear()
            await self._changed.wait()

    @property
    def log_dir(self) -> Path:
        return self._folder.path

    @property
    def spec(self) -> ClusterSpec:
        """The specification, with the choices that have been made so far in place of `auto`."""
        return self._planner.spec

    @property
    def target(self) -> LocalModel | None:
        return self._planner.target

    @property
    def _configurations(self) -> Configurations:
        return self._planner.configurations

    @property
    def models(self) -> tuple[str, ...]:
        return self._configurations.models()

    @property
    def cpu_allocation(self) -> str:
        return self._configurations.cpu_allocation()

    @property
    def processes(self) -> dict[str, ProcessInfo]:
        """The processes that have been ready at least once, by name: verifier-0, draft-0, router."""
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
        """The URL of the shared cache's server, or an empty string if there is none."""
        return "" if self._cache is None else self._cache.redis_url

    @property
    def state_redis_url(self) -> str:
        """The URL of the state server that this cluster has started, or an empty string if it needs none."""
        return "" if self._state is None else self._state.url

    @property
    def verifiers(self) -> tuple[str, ...]:
        return self._addresses("verifier")

    @property
    def drafts(self) -> tuple[str, ...]:
        return self._addresses("draft")

    def _addresses(self, kind: str) -> tuple[str, ...]:
        return tuple(info.address for name, info in self.processes.items() if name.startswith(f"{kind}-"))

    async def _start_services(self) -> None:
        await self._supervisor.start(*await self._prepare_workers())

    def _run_task(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` until the cluster stops. If it raises, the cluster has failed."""
        task = asyncio.create_task(work, name=name)
        task.add_done_callback(lambda _: self._changed.set())
        self._tasks.append(task)

    async def _start_cache(self) -> None:
        section = cast(CacheSection, self._configurations.of("cache", {}, self._planner.memory.get("cache")))
        free_cpus = self._configurations.free_cpus()
        self._cache = SharedCache(section, free_cpus=free_cpus, restart=self.spec.restart, observe=self._on_change)
        await self._cache.start(on_gpus=self._planner.uses_gpus)

    @property
    def _initial_spec(self) -> ClusterSpec:
        """Gives the numbers of workers that start with the cluster."""
        return self.spec

    async def _prepare_workers(self) -> list[ProcessSpec]:
        """Start the shared cache and any workers that must go first, and return the other workers' specifications."""
        await self._start_cache()
        verifiers = [self._worker_spec(f"verifier-{index}") for index in range(self._initial_spec.verifiers)]
        drafts = [self._worker_spec(f"draft-{index}") for index in range(self._initial_spec.drafts)]
        if self._planner.learning:  # first, so that the others never see the tenants of an earlier run
            await self._supervisor.start(self._process_spec("learner", {}))
        if self._planner.drafts_start_first:
            await self._supervisor.start(*drafts)
            return verifiers
        return verifiers + drafts

    async def _replace_draft_workers(self) -> None:
        for name in (f"draft-{index}" for index in range(self.spec.drafts)):
            await self._supervisor.children[name].replace(self._worker_spec(name), self.spec.stop_grace_s)

    def _defaults(self, service: str) -> dict[str, Any]:
        """Return the settings that a service gets unless the user has given others."""
        cache_defaults = {} if self._cache is None else self._cache.defaults(service)
        defaults = {trust.FIELD: self.cluster_token_file, **cache_defaults, **self._planner.memory.get(service, {})}
        if service == "router":
            defaults["state_redis"] = self.state_redis_url
        return ({} if service == "learner" else defaults) | self._planner.learning.get(service, {})

    def _worker_spec(self, name: str) -> ProcessSpec:
        return self._process_spec(name, self._planner.draft_values if name.startswith("draft-") else {})

    def _process_spec(self, name: str, values: Mapping[str, Any]) -> ProcessSpec:
        service = name.partition("-")[0]
        config = self._configurations.of(service, values, self._defaults(service))
        path = self._folder.add(f"{name}.yaml", yaml.safe_dump(config.model_dump(mode="json")))
        return ProcessSpec(
            name,
            (*self.spec.commands[service], "--config", path),
            ready_timeout_s=self._planner.ready_timeout_s,
            restart=self.spec.restart,
            stop_stage=_STOP_STAGES[service],
            environment=self._planner.environments.get(name),
            before_launch=self._folder.write_missing,
        )

    def _write_token(self) -> None:
        """Pass the cluster token in a file, because other users can read command lines."""
        if not os.environ.get(trust.VARIABLE):
            self.cluster_token_file = self._create_token_file("token")

    def _create_token_file(self, name: str) -> str:
        path = self._folder.add(name, secrets.token_urlsafe(32))
        self._folder.write_missing()
        return path

    def _on_change(self, name: str, state: ChildState, detail: str) -> None:
        self._any_failed |= state is ChildState.FAILED
        self._changed.set()
        self._observe(name, state, detail)


class LocalCluster(LocalWorkers):
    """The workers and a router in front of them."""

    http_url = ""  # base URL of the HTTP frontend, once started
    router: ReadyLine | None = None  # once started
    _metrics_token_file = ""

    @property
    def grpc_address(self) -> str:
        """The host:port of the gRPC frontend. Raises Unavailable before the start."""
        if self.router is None:
            raise Unavailable("cluster: not started; await start() first")
        return _reachable(self.router.address)

    @property
    def _reads_metrics(self) -> bool:
        return self._planner.trial is not None and self._configurations.router.telemetry.metrics

    async def _start_services(self) -> None:
        config = cast(RouterConfig, self._configurations.of("router", {}))
        # The router checks too, but only once the workers have been started.
        require_free("http_port", config.http_host, config.http_port)
        require_free("grpc_port", config.grpc_host, config.grpc_port)
        self._supervisor.grace_s = self.spec.stop_grace_s + config.drain_timeout_s
        self._metrics_token_file = config.metrics_token_file
        if self._reads_metrics and not config.metrics_token_file:
            self._metrics_token_file = self._create_token_file("metrics-token")
        if needs_state_server(config):
            self._state = await start_state_server(self.spec.restart, self._on_change)
        self.router = await self._start_with_router(await self._prepare_workers())
        self.http_url = f"http://{_reachable(self.router.http)}"
        if self._planner.trial and self._reads_metrics:
            token = trust.read_token(self._metrics_token_file, "metrics_token_file")
            self._run_task("drafter's trial", self._judge(self._planner.trial, token))

    async def _start_with_router(self, workers: Sequence[ProcessSpec]) -> ReadyLine:
        """The router starts while the workers are still loading their models, and waits for them."""
        *_, router = await self._supervisor.start(*workers, last=self._router_spec)
        return router

    async def _judge(self, trial: Trial, metrics_token: str) -> None:
        verdicts = await wait_for_verdicts(self.http_url, metrics_token, trial.drafter)
        if verdicts.is_near_zero:
            trial.progress(
                f"warning: the target accepted only {verdicts.accepted} of {verdicts.total} tokens from the drafter "
                f"{trial.drafter}; it may be damaged or for another model"
            )
            await self._replace_drafter(trial, speedup=0.0)
        elif (expected := trial.expectation) is not None:
            verdicts = await wait_for_verdicts(self.http_url, metrics_token, trial.drafter, SPEED_VERDICTS)
            speedup = expected.speedup_at(verdicts.acceptance)
            if is_too_slow(speedup, expected.rival_speedup):
                trial.progress(expected.warning(trial.drafter, verdicts.acceptance))
                await self._replace_drafter(trial, speedup)

    async def _replace_drafter(self, trial: Trial, speedup: float) -> None:
        if self._configurations.uses_vllm:
            trial.progress("draft: vLLM cannot unload its head; --draft-model none starts without it")
            return
        try:
            if await asyncio.to_thread(self._planner.replace_drafter, trial, speedup):
                await self._replace_draft_workers()  # requests go on meanwhile, without drafts
        except (PacelineError, OSError) as error:
            trial.progress(f"warning: cannot switch drafters: {error}")

    def _router_spec(self, addresses: Mapping[str, str]) -> ProcessSpec:
        pools = {
            f"{service}s": [address for name, address in addresses.items() if name.startswith(f"{service}-")]
            for service in ("verifier", "draft")
        }
        values = {"start_timeout_s": self._planner.ready_timeout_s, "metrics_token_file": self._metrics_token_file}
        if self.spec.api_keys:
            values["api_keys_file"] = self._folder.add(API_KEYS_FILE, keys_file_text(self.spec.api_keys))
        return self._process_spec("router", pools | values)


def _reachable(address: str) -> str:
    """Replace a wildcard host with the loopback address."""
    host, _, port = address.rpartition(":")
    return f"127.0.0.1:{port}" if is_everywhere(host) else address
