"""Runs draft workers, verifiers and the router as child processes on this machine.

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
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Self, cast

import yaml

from paceline.config.router import RouterConfig
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.loader.footprint import file_bytes
from paceline.engine.loader.resolver import LocalModel
from paceline.local import vllm_launch
from paceline.local.auto_draft import choose_draft, choose_draft_model, is_choice_open, without_draft_model
from paceline.local.cache import CacheSection, SharedCache
from paceline.local.child import ChildState, Observer, ProcessSpec
from paceline.local.drafter_trial import wait_for_verdicts
from paceline.local.learning import learning_defaults, learning_notes
from paceline.local.memory import MemoryPlan, plan_memory
from paceline.local.preflight import fetch_weights, locate_models, needs_translation, warn_about_large_draft
from paceline.local.spec import NO_MODEL, ClusterSpec, Configurations
from paceline.local.supervisor import Supervisor
from paceline.runtime import trust
from paceline.runtime.command import Progress
from paceline.runtime.ports import is_everywhere, require_free
from paceline.runtime.process import ReadyLine
from paceline.types.errors import NotFound, PacelineError, Unavailable
from paceline.vllm_adapter import release

__all__ = ["ClusterSpec", "LocalCluster", "LocalWorkers", "ProcessInfo"]

_SLOWEST_LOAD_BYTES_PER_S = 1 << 20  # weights are hashed, checked, packed and timed, perhaps from a network disk
_VLLM_START_S = 1800.0  # whatever the model's size, a first start compiles kernels and captures CUDA graphs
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


@dataclass(frozen=True, slots=True)
class _Trial:
    """A drafter whose acceptance rate is being watched, and the inputs for choosing its replacement."""

    drafter: str
    requested: ClusterSpec
    fetched: Mapping[str, LocalModel]
    available_bytes: int  # before any worker started
    progress: Progress


class LocalWorkers:
    """Draft workers and verifiers. ``async with`` starts them and leaves no process behind."""

    def __init__(self, spec: ClusterSpec, *, observe: Observer = lambda *_: None) -> None:
        self.spec = spec
        self.log_dir = spec.log_dir or Path(tempfile.gettempdir())  # ``start`` creates a subfolder of the latter
        self.cluster_token_file = ""  # set by ``start``, unless the token comes from the environment
        self.start_timeout_s = spec.start_timeout_s  # per process; ``prepare`` extends it for large models
        self._temporary = False
        self._observe = observe
        self._changed = asyncio.Event()
        self._configurations = self._requested = Configurations(spec)
        self._cache: SharedCache | None = None
        self._supervisor = Supervisor(self.log_dir, observe=self._on_change, grace_s=spec.stop_grace_s)
        self._any_failed = False
        self._memory: MemoryPlan = {}
        self._environments: dict[str, dict[str, str]] = {}  # by process name
        self._draft_values: dict[str, Any] = {}  # their devices, as numbered in their environment
        self._drafts_start_first = False
        self._learning: dict[str, dict[str, Any]] = {}  # default settings, by service
        self._trial: _Trial | None = None

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.stop()

    def prepare(self, progress: Progress) -> None:
        """Download and check the models, and divide memory among the workers. Blocks; optional before ``start``.

        If the draft model is `auto`, this replaces it in ``spec`` by the chosen one.

        Raises:
            InvalidRequest: the specification is wrong, memory or GPUs are short, or the supported vLLM release is
                needed and missing.
            Unavailable: a model cannot be downloaded.
        """
        self._configurations.check()
        if self.spec.learn:
            learning_defaults(self._configurations)  # wrong settings must fail before any download
        self._place_draft_model(progress)
        requested = self.spec
        if is_choice_open(requested):
            # The target comes first, so that no draft is downloaded for one that is refused.
            fetched = self._fetch_models(without_draft_model(requested), progress)
            available = available_bytes()
            choice = choose_draft(requested, fetched.get(self.models[0]), available, progress)
            self._use(choice.spec)
            progress(f"draft: {choice.summary}")
            fetched |= choice.fetched
            self._memory = plan_memory(self.spec, fetched, available)
            if choice.on_trial:
                self._trial = _Trial(choice.on_trial, requested, fetched, available, progress)
        else:
            if requested.has_auto_draft:
                self._use(replace(requested, draft_model=NO_MODEL))
            fetched = self._fetch_models(self.spec, progress)
        self._plan_learning(progress)
        load_bytes = sum(map(file_bytes, fetched.values())) * max(self.spec.verifiers, self.spec.drafts)
        self.start_timeout_s = self.spec.start_timeout_s + load_bytes // _SLOWEST_LOAD_BYTES_PER_S

    def _plan_learning(self, progress: Progress) -> None:
        if self.spec.learn and not self._learning:
            self._learning = learning_defaults(self._configurations, self._requested)
            for note in learning_notes(self._configurations, self._learning["learner"]):
                progress(f"learning: {note}")

    def _use(self, spec: ClusterSpec) -> None:
        configurations = Configurations(spec)
        configurations.check()
        self.spec, self._configurations = spec, configurations

    def _fetch_models(self, spec: ClusterSpec, progress: Progress) -> dict[str, LocalModel]:
        """Check everything that can be checked without weights, then download them. Blocks."""
        configs = Configurations(spec)
        if configs.uses_vllm:
            self._plan_vllm(configs, progress)
        located = locate_models(configs.models(), progress)
        engines = configs.engines()
        if "draft" in engines:
            if needs_translation(engines["draft"].model, engines["verifier"].model, located):
                progress(f"draft: {engines['draft'].model} has another tokenizer, so its drafts are translated")
            if not configs.uses_vllm:
                warn_about_large_draft(engines["draft"], engines["verifier"], located, progress)
        self._memory = plan_memory(spec, located, available_bytes())
        if configs.uses_vllm:
            del engines["verifier"]
        return fetch_weights(located, [engine.model for engine in engines.values()], progress)

    def _place_draft_model(self, progress: Progress) -> None:
        """Move the draft model to a GPU that vLLM's verifiers leave free. Blocks."""
        spec, configs = self.spec, self._configurations
        if not configs.draft_model_wants_gpu or vllm_launch.runs_on_cpu(release.installed_release()):
            return
        device = vllm_launch.spare_device(vllm_launch.visible_gpus(), spec.verifiers, configs.verifier.engine.vllm.args)
        if device is not None and configs.draft_devices() == {"cpu"}:
            self._use(replace(spec, settings=(*spec.settings, f"draft.engine.device={device}")))
        else:
            share = "--set draft.engine.device=cuda -- --gpu-memory-utilization=0.7"
            progress(f"draft: the draft model runs on the CPU; to share a GPU, add {share}")

    def _plan_vllm(self, configs: Configurations, progress: Progress) -> None:
        """Check vLLM's release and divide the GPUs among the workers. Blocks."""
        installed = release.installed_release()
        release.require_supported(installed)
        if vllm_launch.runs_on_cpu(installed):
            return
        gpus = vllm_launch.visible_gpus()
        shares = vllm_launch.divide_gpus(
            gpus, self.spec.verifiers, configs.verifier.engine.vllm.args, configs.draft_devices()
        )
        if not gpus:
            progress("warning: found no NVIDIA GPU; vLLM will fail unless it was built for another device")
        visible = {f"verifier-{index}": share for index, share in enumerate(shares)}
        devices = {section: name for section, name in configs.draft_device_by_section().items() if name != "cpu"}
        draft_gpus = vllm_launch.gpus_of(gpus, devices.values())
        if draft_gpus and len(set(devices.values())) == 1:  # otherwise CUDA also takes memory on the first GPU
            visible |= {f"draft-{index}": draft_gpus[0] for index in range(self.spec.drafts)}
            self._draft_values = {section: {"device": "cuda"} for section in devices}
        # vLLM counts what other processes allocate during its start as its own, and so would size its cache by chance.
        self._drafts_start_first = not set(draft_gpus).isdisjoint(",".join(shares or gpus).split(","))
        for name, share in visible.items():
            self._environments[name] = {vllm_launch.VISIBLE_DEVICES: share}
            progress(f"{name}: {vllm_launch.VISIBLE_DEVICES}={share}")

    async def start(self) -> None:
        """Start all processes concurrently and wait until they are ready.

        Raises:
            InvalidRequest: the specification is wrong; nothing was started.
            StartFailed: a process did not become ready; the others are stopped.
        """
        self._configurations.check()
        if self.spec.has_auto_draft:
            await asyncio.to_thread(self.prepare, lambda line: None)
        elif self._configurations.uses_vllm and not self._environments:
            await asyncio.to_thread(self._place_draft_model, lambda line: None)
            await asyncio.to_thread(self._plan_vllm, self._configurations, lambda line: None)
        await asyncio.to_thread(self._plan_learning, lambda line: None)
        try:
            self._make_log_dir()
            self._write_token()
            await self._start_services()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Stop the router, then the draft workers, then the verifiers."""
        await self._supervisor.stop()
        if self._cache is not None:
            await self._cache.stop()
        if self._temporary and not self._any_failed:
            shutil.rmtree(self.log_dir, ignore_errors=True)

    def kill_now(self) -> None:
        """Send SIGKILL to every process without waiting. The logs are kept."""
        self._any_failed = True
        self._supervisor.kill_now()
        if self._cache is not None:
            self._cache.kill_now()

    async def kill(self, name: str, signum: signal.Signals = signal.SIGKILL) -> None:
        """Kill one process and wait for it to exit.

        It restarts on the same port unless ``spec.restart`` is NEVER. Raises NotFound if there is no such process.
        """
        if name not in self._supervisor.children:
            raise NotFound(f"process {name}: expected one of {', '.join(self._supervisor.children)}")
        await self._supervisor.children[name].kill(signum)

    async def failed(self) -> str:
        """Wait until the router or all verifiers have failed permanently, and return an error message."""
        while True:
            down = {name for name, info in self.processes.items() if info.state is ChildState.FAILED}
            pools = [{name for name in self.processes if name.startswith(kind)} for kind in ("router", "verifier")]
            for pool in pools:
                if pool and pool <= down:
                    return (
                        f"{', '.join(sorted(pool))}: exited and will not be restarted; see the logs in {self.log_dir}"
                    )
            self._changed.clear()
            await self._changed.wait()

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
    def verifiers(self) -> tuple[str, ...]:
        return self._addresses("verifier")

    @property
    def drafts(self) -> tuple[str, ...]:
        return self._addresses("draft")

    def _addresses(self, kind: str) -> tuple[str, ...]:
        return tuple(info.address for name, info in self.processes.items() if name.startswith(f"{kind}-"))

    async def _start_services(self) -> None:
        await self._supervisor.start(*await self._prepare_workers())

    async def _prepare_workers(self) -> list[ProcessSpec]:
        """Start the shared cache and any workers that must go first, and return the other workers' specifications."""
        section = cast(CacheSection, self._configurations.of("cache", {}))
        free_cpus = self._configurations.free_cpus()
        self._cache = SharedCache(section, free_cpus=free_cpus, restart=self.spec.restart, observe=self._on_change)
        await self._cache.start()
        verifiers = [self._process_spec(f"verifier-{index}", {}) for index in range(self.spec.verifiers)]
        drafts = [self._process_spec(f"draft-{index}", self._draft_values) for index in range(self.spec.drafts)]
        if self._learning:  # first, so that the others never see the tenants of an earlier run
            await self._supervisor.start(self._process_spec("learner", {}))
        if self._drafts_start_first:
            await self._supervisor.start(*drafts)
            return verifiers
        return verifiers + drafts

    async def _switch_to_draft_model(self, trial: _Trial) -> None:
        """Restart the draft workers with the next candidate. Requests go on meanwhile, without drafts."""
        target = trial.fetched[self.models[0]]
        choice = await asyncio.to_thread(
            choose_draft_model, trial.requested, target, trial.available_bytes, trial.progress
        )
        self._memory = plan_memory(choice.spec, {**trial.fetched, **choice.fetched}, trial.available_bytes)
        self._use(choice.spec)
        trial.progress(f"draft: switching to {choice.summary}")
        for name in (f"draft-{index}" for index in range(self.spec.drafts)):
            process = self._process_spec(name, self._draft_values)
            await self._supervisor.children[name].replace(process, self.spec.stop_grace_s)

    def _process_spec(self, name: str, values: Mapping[str, Any]) -> ProcessSpec:
        service = name.partition("-")[0]
        cache_defaults = {} if self._cache is None else self._cache.defaults(service)
        defaults = {trust.FIELD: self.cluster_token_file, **cache_defaults, **self._memory.get(service, {})}
        defaults = ({} if service == "learner" else defaults) | self._learning.get(service, {})
        path = self._create_private_file(f"{name}.yaml")  # a Redis URL may contain a password
        path.write_text(yaml.safe_dump(self._configurations.of(service, values, defaults).model_dump(mode="json")))
        return ProcessSpec(
            name,
            (*self.spec.commands[service], "--config", str(path)),
            ready_timeout_s=self._ready_timeout_s,
            restart=self.spec.restart,
            stop_stage=_STOP_STAGES[service],
            environment=self._environments.get(name),
        )

    @property
    def _ready_timeout_s(self) -> float:
        configs = self._configurations
        return self.start_timeout_s + (_VLLM_START_S if configs.uses_vllm or configs.drafts_with_vllm else 0)

    def _make_log_dir(self) -> None:
        if self.spec.log_dir is None:
            self.log_dir = Path(tempfile.mkdtemp(prefix="paceline-"))
            self._temporary = True
        else:
            self.log_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._supervisor.log_dir = self.log_dir

    def _write_token(self) -> None:
        """Pass the cluster token in a file, because other users can read command lines."""
        if not os.environ.get(trust.VARIABLE):
            self.cluster_token_file = self._create_token_file("token")

    def _create_token_file(self, name: str) -> str:
        path = self._create_private_file(name)
        path.write_text(secrets.token_urlsafe(32))
        return str(path.absolute())

    def _create_private_file(self, name: str) -> Path:
        path = self.log_dir / name
        path.unlink(missing_ok=True)  # left by an earlier run
        path.touch(mode=0o600, exist_ok=False)
        return path

    def _on_change(self, name: str, state: ChildState, detail: str) -> None:
        self._any_failed |= state is ChildState.FAILED
        self._changed.set()
        self._observe(name, state, detail)


class LocalCluster(LocalWorkers):
    """The workers and a router in front of them."""

    http_url = ""  # base URL of the HTTP frontend, once started
    router: ReadyLine | None = None  # once started
    _judging: asyncio.Task[None] | None = None

    @property
    def grpc_address(self) -> str:
        """The host:port of the gRPC frontend. Raises Unavailable before the start."""
        if self.router is None:
            raise Unavailable("cluster: not started; await start() first")
        return _reachable(self.router.address)

    async def stop(self) -> None:
        if self._judging is not None:
            self._judging.cancel()
            await asyncio.gather(self._judging, return_exceptions=True)
        await super().stop()

    async def _start_services(self) -> None:
        config = cast(RouterConfig, self._configurations.of("router", {}))
        # The router checks too, but only once the workers have been started.
        require_free("http_port", config.http_host, config.http_port)
        require_free("grpc_port", config.grpc_host, config.grpc_port)
        self._supervisor.grace_s = self.spec.stop_grace_s + config.drain_timeout_s
        trial = self._trial if config.telemetry.metrics else None
        token_file = config.metrics_token_file or (self._create_token_file("metrics-token") if trial else "")
        router = partial(self._router_spec, token_file)
        *_, self.router = await self._supervisor.start(*await self._prepare_workers(), last=router)
        self.http_url = f"http://{_reachable(self.router.http)}"
        if trial:
            self._judging = asyncio.create_task(self._judge(trial, trust.read_token(token_file, "metrics_token_file")))

    async def _judge(self, trial: _Trial, metrics_token: str) -> None:
        verdicts = await wait_for_verdicts(self.http_url, metrics_token, trial.drafter)
        if not verdicts.is_near_zero:
            return
        trial.progress(
            f"warning: the target accepted only {verdicts.accepted} of {verdicts.total} tokens from the drafter "
            f"{trial.drafter}; it may be damaged or for another model"
        )
        if self._configurations.uses_vllm:
            trial.progress("draft: vLLM cannot unload its head; --draft-model none starts without it")
            return
        try:
            await self._switch_to_draft_model(trial)
        except PacelineError as error:
            trial.progress(f"warning: cannot switch drafters: {error}")

    def _router_spec(self, metrics_token_file: str, addresses: Mapping[str, str]) -> ProcessSpec:
        """The router starts while the workers are still loading their models, and waits for them."""
        pools = {
            f"{service}s": [address for name, address in addresses.items() if name.startswith(f"{service}-")]
            for service in ("verifier", "draft")
        }
        values = {"start_timeout_s": self._ready_timeout_s, "metrics_token_file": metrics_token_file}
        return self._process_spec("router", pools | values)


def _reachable(address: str) -> str:
    """Replace a wildcard host with the loopback address."""
    host, _, port = address.rpartition(":")
    return f"127.0.0.1:{port}" if is_everywhere(host) else address
