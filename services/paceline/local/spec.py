"""The specification of a local cluster, and the service configurations derived from it."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

from pydantic import Field

from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.common.config.base import StrictConfig
from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import DraftConfig, DraftEngineConfig
from paceline.common.config.learner import LearnerConfig
from paceline.common.config.loading import COMMAND_LINE, build, parse_override, read_config
from paceline.common.config.router import RouterConfig
from paceline.common.config.unknown_keys import Scope
from paceline.common.config.values import Override, flatten
from paceline.common.config.verifier import VerifierConfig
from paceline.common.files.strict_yaml import Node
from paceline.common.runtime.programs.interpreter import module_arguments
from paceline.common.types.capabilities import NATIVE, VLLM
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.workers import AUTO
from paceline.drafters import selection
from paceline.engine.loader import ollama
from paceline.local.api_keys import check_key
from paceline.local.cache import CacheSection
from paceline.local.child import Restart
from paceline.local.threads import CpuAllocation, ThreadBudget
from paceline.local.vllm_launch import LONGEST_THAT_FITS, num_processes

KINDS: dict[str, type[StrictConfig]] = {
    "verifier": VerifierConfig,
    "draft": DraftConfig,
    "router": RouterConfig,
}
SECTIONS: dict[str, type[StrictConfig]] = {
    **KINDS,
    "cache": CacheSection,
    "learner": LearnerConfig,
    "autoscaler": AutoscalerConfig,
}
_SCHEMAS = {f"{name}.": schema for name, schema in SECTIONS.items()}
MAX_PROCESSES = 64  # of each kind
NO_MODEL = NO_CACHE = "none"
SELF = "self"
"""As the draft model: a 4-bit copy of the target."""
SELF_WEIGHTS = "int4"
_MIN_CONTEXT_LENGTH = 16
_MAX_NAME_CHARS = 256
_VLLM_SESSIONS = 264  # 256, and one in 32 for short requests
_MODULES = {**{service: f"paceline.{service}" for service in KINDS}, "learner": "paceline.training.learner"}

# Hidden-state drafters bundled with Paceline, by target model.
SHIPPED = {"demo": Path(__file__).parents[1] / "drafters" / "shipped" / "SmolLM2-135M-Instruct-dspark"}


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """The processes to start. Other service options go in ``settings`` or the ``config`` file."""

    drafts: int = 1
    verifiers: int = 1
    routers: int = 1
    """Router processes, which share one HTTP port and one gRPC port."""
    model: str = "demo"
    draft_model: str | None = None
    """Draft model offered in addition to the other drafters. None or `none` runs without one, `self` uses a 4-bit
    copy of the target, and `auto` chooses when the cluster is prepared."""
    drafter_checkpoint: str | Path | None = None
    """Checkpoint folder of a hidden-state drafter. Defaults to the one bundled for the model; `none` disables it."""
    dtype: str | None = None
    """Data type of the target and the draft model. None uses the services' default."""
    weights: str | None = None
    """Quantisation of the target: int8, int4, w8a8 or None."""
    draft_weights: str | None = None
    """Quantisation of the draft model."""
    threads: int | None = None
    """CPU threads per worker. By default each pool divides the cores, up to what its model can use."""
    cache: str = NO_CACHE
    """Shared cache tiers: `own` starts a Redis server and a URL names an existing one, both with the user's cache
    folder as disk tier. With `none`, each verifier caches only in its own memory."""
    http_port: int = 0
    """0 picks a free port."""
    grpc_port: int = 0
    """0 picks a free port."""
    config: str | None = None
    """YAML file with any of the ``SECTIONS``; wins over the fields above."""
    settings: tuple[str, ...] = ()
    """SECTION.KEY=VALUE; wins over the file."""
    restart: Restart = field(default_factory=Restart)
    """Restart policy of every process. Workers keep running while the router restarts."""
    start_timeout_s: float = 300.0
    """Time allowed for each process to become ready."""
    stop_grace_s: float = 30.0
    """Time from SIGTERM to SIGKILL, in addition to the router's ``drain_timeout_s``. It must cover Ray's shutdown (20
    s) and a worker's drain (25 s)."""
    log_dir: Path | None = None
    """Logs and effective configurations; by default a temporary folder, removed after a run without failures."""
    commands: Mapping[str, tuple[str, ...]] = field(
        default_factory=lambda: {service: module_arguments(module) for service, module in _MODULES.items()}
    )
    """Python arguments that start each service. Tests replace them."""
    engine: str = NATIVE
    """The verifiers' engine: `native`, `vllm`, or `auto` for vLLM on a usable GPU. The file and the settings win."""
    engine_args: tuple[str, ...] = ()
    """vLLM's own engine arguments. They follow any in ``verifier.engine.vllm.args``, and so win over them."""
    draft_model_is_default: bool = False
    """The user did not ask for `auto`, so it downloads nothing for a local target, and never means a folder."""
    learn: bool = False
    """Also run a learner, which trains the drafter on the cluster's traffic."""
    host: str = "127.0.0.1"
    """Listen address of the HTTP and gRPC APIs. Everything else stays on loopback."""
    api_keys: tuple[str, ...] = field(default=(), repr=False)
    """If there are any, every request needs one of them."""
    max_model_len: int | None = None
    """Context length. None and -1 mean the model's own, or the longest that fits in memory."""
    served_model_names: tuple[str, ...] = ()
    """Names that requests may use. The first is the model id."""
    chat_template: str | None = None
    """A file's path or a template's text, which replaces the model's template."""

    @property
    def context_length(self) -> int | None:
        return None if self.max_model_len == LONGEST_THAT_FITS else self.max_model_len

    @property
    def has_auto_draft(self) -> bool:
        return self.draft_model == AUTO and (self.draft_model_is_default or not os.path.isdir(AUTO))

    def with_settings(self, *settings: str) -> ClusterSpec:
        return replace(self, settings=(*self.settings, *settings))

    def with_engine_args(self, *args: str) -> ClusterSpec:
        return replace(self, engine_args=(*self.engine_args, *args))

    def __post_init__(self) -> None:
        for name, minimum in (("drafts", 0), ("verifiers", 1), ("routers", 1)):
            count = getattr(self, name)
            if not minimum <= count <= MAX_PROCESSES:
                raise InvalidRequest(name, expected=f"a whole number, {minimum} to {MAX_PROCESSES}", got=count)
        if self.learn and not self.drafts:
            raise InvalidRequest("--drafts", expected="at least 1 with --learn", got=self.drafts)
        if self.engine == VLLM and self.weights:
            hint = "use a quantised checkpoint, or pass vLLM's own argument: -- --quantization=fp8"
            raise InvalidRequest("--weights", problem="it cannot be combined with --engine vllm", hint=hint)
        if self.engine_args and not self.engine_args[0].startswith("-"):
            hint = "only vLLM's own arguments go after --; name the model before it"
            raise InvalidRequest("arguments", expected="options only", got=self.engine_args[0], hint=hint)
        if self.context_length is not None and self.context_length < _MIN_CONTEXT_LENGTH:
            expected = f"at least {_MIN_CONTEXT_LENGTH} tokens, or `auto`"
            raise InvalidRequest("--max-model-len", expected=expected, got=self.max_model_len)
        for key in self.api_keys:
            check_key(key)
        for name in self.served_model_names:
            if not (name.strip() and name.isprintable() and len(name) <= _MAX_NAME_CHARS):
                expected = f"1 to {_MAX_NAME_CHARS} printable characters"
                raise InvalidRequest("--served-model-name", expected=expected, got=name)


class Configurations:
    """Builds each service's configuration from the spec's fields, overridden by the file, then by the settings."""

    def __init__(self, spec: ClusterSpec, threads: ThreadBudget | None = None) -> None:
        self._spec = spec
        self._threads = threads or ThreadBudget()
        self._pool_sizes = {"verifier": spec.verifiers, "draft": spec.drafts}
        file = read_config(spec.config)
        self._source = file.source
        assert isinstance(file.value, dict)
        sections = file.value
        build(_Sections, Node(sections, file.source), scope=Scope(_SCHEMAS))
        self._overrides: dict[str, list[Override]] = {}
        for service in SECTIONS:
            prefix = f"{service}."
            given = [*flatten(sections[service])] if service in sections else []
            given += [
                parse_override(text.removeprefix(prefix)) for text in self._spec.settings if text.startswith(prefix)
            ]
            self._overrides[service] = given

    def check(self) -> None:
        """Raise InvalidRequest if any service's configuration is wrong."""
        for setting in self._spec.settings:
            service, dot, _ = setting.partition(".")
            if not dot or service not in SECTIONS:
                expected = "verifier.KEY=VALUE, draft.…, router.…, cache.…, learner.… or autoscaler.…"
                key = setting.partition("=")[0]
                if hint := Scope(_SCHEMAS).suggestion((), key.split("."), SECTIONS if dot else ()):
                    raise InvalidRequest("--set", expected="SECTION.KEY=VALUE", got=key, hint=hint)
                raise InvalidRequest("--set", expected=expected, got=setting)
        for service in SECTIONS:
            self.of(service, {})

    def of(self, service: str, values: Mapping[str, Any], defaults: Mapping[str, Any] | None = None) -> StrictConfig:
        """Build the configuration of a service or of `cache`. ``values`` take top precedence, ``defaults`` lowest."""
        lowest = {**self._session_limit(service), **(defaults or {}), **self._spec_settings(service)}
        overrides = [
            *(Override(key, Node.of(value, COMMAND_LINE)) for key, value in lowest.items()),
            *self._overrides[service],
            *flatten(Node.of(values, COMMAND_LINE)),
        ]
        try:
            config = build(SECTIONS[service], Node({}, self._source), overrides, scope=Scope(_SCHEMAS, f"{service}."))
        except InvalidRequest as error:
            name = service if error.field == self._source else f"{service}.{error.field}"
            raise error.renamed(name) from error
        if isinstance(config, VerifierConfig):
            return self._with_engine_args(config)
        if isinstance(config, DraftConfig):
            return self._with_target(self._prefer_draft_model(self._resolve_self(config)))
        return config

    def overrides(self, service: str, *keys: str) -> bool:
        """Whether the file or the settings give any of these keys."""
        return any(override.key in keys for override in self._overrides[service])

    def override(self, service: str, key: str) -> object:
        """Return the value that the file or the settings give this key, or None."""
        return next((node.value for name, node in reversed(self._overrides[service]) if name == key), None)

    @property
    def verifier(self) -> VerifierConfig:
        return cast(VerifierConfig, self.of("verifier", {}))

    @property
    def draft(self) -> DraftConfig:
        return cast(DraftConfig, self.of("draft", {}))

    @property
    def router(self) -> RouterConfig:
        return cast(RouterConfig, self.of("router", {}))

    @property
    def autoscaler(self) -> AutoscalerConfig:
        return cast(AutoscalerConfig, self.of("autoscaler", {}))

    @property
    def uses_vllm(self) -> bool:
        return self.verifier.engine.name == VLLM

    @property
    def num_vllm_processes(self) -> int:
        """The processes of all vLLM verifiers. Each keeps a CPU busy."""
        return self._spec.verifiers * num_processes(self.verifier.engine.vllm.args) if self.uses_vllm else 0

    def draft_devices(self) -> set[str]:
        """The devices on which draft workers run a model."""
        return set(self.draft_device_by_section().values())

    def draft_device_by_section(self) -> dict[str, str]:
        draft = self.draft
        models = {"engine": draft.loaded_engine, "hidden": draft.hidden if draft.hidden.checkpoint else None}
        return {section: model.device for section, model in models.items() if model is not None and self._spec.drafts}

    @property
    def drafts_with_vllm(self) -> bool:
        engine = self.engines().get("draft")
        return isinstance(engine, DraftEngineConfig) and engine.tries_vllm

    @property
    def draft_model_wants_gpu(self) -> bool:
        """Whether a draft model for vLLM verifiers is on the CPU only by default."""
        engine = self.engines().get("draft")
        if not self.uses_vllm or not isinstance(engine, DraftEngineConfig):
            return False
        return engine.name != NATIVE and not engine.weights and not self.overrides("draft", "engine.device")

    def engines(self) -> dict[str, EngineConfig]:
        """The engines that workers will load, by service."""
        draft = self.draft.loaded_engine if self._spec.drafts else None
        return {"verifier": self.verifier.engine, **({"draft": draft} if draft else {})}

    def models(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(engine.model for engine in self.engines().values()))

    def cpu_allocation(self) -> str:
        """Describe the allocation of CPU threads for the user."""
        return str(self._allocation())

    def free_cpus(self) -> int:
        return self._allocation().free_cores

    def _allocation(self) -> CpuAllocation:
        return CpuAllocation(self._threads, self._pool_sizes, self.verifier.engine, self.draft, self.num_vllm_processes)

    def _session_limit(self, service: str) -> dict[str, Any]:
        """On a GPU, make room for a full batch beside the slots that a router reserves for short requests."""
        services = ("router", "verifier", "draft")
        is_set = any(self.overrides(name, "max_sessions") for name in services)
        uses_vllm = (self.override("verifier", "engine.name") or self._engine_name()) == VLLM
        return {"max_sessions": _VLLM_SESSIONS} if service in services and uses_vllm and not is_set else {}

    def _generation_settings(self) -> dict[str, Any]:
        settings = {"chat_template": self._spec.chat_template} if self._spec.chat_template else {}
        if self.override("router", "generation_config") is False:  # so that verifiers report the defaults in effect
            settings["sampling_source"] = "none"
        return settings

    def _spec_settings(self, service: str) -> dict[str, Any]:
        spec = self._spec
        if service == "cache":
            return {"redis": "", "folder": ""} if spec.cache == NO_CACHE else {"redis": spec.cache}
        if service in {"learner", "autoscaler"}:
            return {"port": 0} if service == "autoscaler" else {}
        if service == "router":
            return {
                "http_host": spec.host,
                "http_port": spec.http_port,
                "grpc_host": spec.host,
                "grpc_port": spec.grpc_port,
                "replicas": spec.routers,
                "model_aliases": self._model_aliases(),
                **self._allocation().router_settings(),
            }
        model = spec.model if service == "verifier" else spec.draft_model or NO_MODEL
        reserved_cores = self.num_vllm_processes if service == "draft" else 0
        threads = spec.threads or self._threads.default_threads(service, self._pool_sizes[service], reserved_cores)
        extra = self._hidden_drafter_settings(service, threads)
        if service == "draft" and spec.has_auto_draft:  # not chosen yet
            return {"engine": None, **extra}
        if model == NO_MODEL:
            if spec.draft_weights is not None:
                problem = "there is no draft model to quantise"
                raise InvalidRequest("draft_weights", problem=problem, hint="pass --draft-model, or leave it out")
            return {"engine": None, **extra}
        weights = spec.weights if service == "verifier" else spec.draft_weights
        options = {"engine.dtype": spec.dtype, "engine.weights": weights}
        if service == "verifier":
            options |= self._generation_settings()
            options["engine.name"] = self._engine_name()
            options["engine.model_id"] = next(iter(spec.served_model_names), None)
        given = {key: value for key, value in options.items() if value is not None}
        return {"engine.model": model, "engine.threads": threads, **given, **extra}

    def _engine_name(self) -> str:
        """Until `auto` is resolved, it stands for the engine with which the other options are valid."""
        if self._spec.engine != AUTO:
            return self._spec.engine
        return VLLM if self._spec.engine_args or self.override("verifier", "engine.vllm.args") else NATIVE

    def _model_aliases(self) -> dict[str, str]:
        engine = self.verifier.engine
        if not engine.model_id:  # vLLM's clients name the model as its command line did, perhaps by a path
            return dict.fromkeys([engine.model, *ollama.spellings(engine.model)], "")
        return {name: engine.model_id for name in self._spec.served_model_names if name != engine.model_id}

    def _hidden_drafter_settings(self, service: str, threads: int) -> dict[str, Any]:
        given = self._spec.drafter_checkpoint
        chosen = SHIPPED.get(self._spec.model) if given is None else given
        if chosen is None or str(chosen) == NO_MODEL:
            return {}
        folder = Path(os.path.expanduser(chosen)).resolve()
        path = str(folder)
        if service == "verifier":
            return {"projectors": [path]}
        selection.checkpoint_kind(folder, "drafter_checkpoint")  # fails before any process starts
        return {"hidden.checkpoint": path, "hidden.target": self._spec.model, "hidden.threads": threads}

    def _with_engine_args(self, config: VerifierConfig) -> VerifierConfig:
        """Add the settings that depend on the engine. As overrides, vLLM's arguments would replace the file's."""
        spec, engine = self._spec, config.engine
        if engine.name != VLLM:
            if spec.engine_args:
                hint = "the arguments after -- are vLLM's own, and it needs a GPU"
                raise InvalidRequest("--engine", expected=VLLM, got=engine.name, hint=hint)
            engine = engine.model_copy(update={"context_length": engine.context_length or spec.context_length})
            return config.model_copy(update={"engine": engine})
        # The verifier takes bfloat16 for its default and lets vLLM choose, so a user's choice must be explicit.
        dtype = (f"--dtype={engine.dtype}",) if spec.dtype else ()
        context = (f"--max-model-len={spec.max_model_len}",) if spec.max_model_len else ()
        vllm = engine.vllm.model_copy(update={"args": (*dtype, *context, *engine.vllm.args, *spec.engine_args)})
        return config.model_copy(update={"engine": engine.model_copy(update={"vllm": vllm})})

    def _resolve_self(self, config: DraftConfig) -> DraftConfig:
        """Replace the draft model `self`, unless a folder has that name."""
        engine = config.engine
        if engine is None or engine.model != SELF or os.path.isdir(SELF):
            return config
        target = self.verifier.engine
        if self.uses_vllm or {engine.device, target.device} != {"cpu"}:
            hint = "a 4-bit copy of the target is faster only with the native engine on a CPU"
            raise InvalidRequest("draft_model", expected="a smaller model", got=SELF, hint=hint)
        context_length = engine.context_length or target.context_length
        copy = {"model": target.model, "weights": engine.weights or SELF_WEIGHTS, "context_length": context_length}
        return config.model_copy(update={"engine": engine.model_copy(update=copy)})

    def _with_target(self, config: DraftConfig) -> DraftConfig:
        """Tell a draft model its target, so that it translates its drafts if their tokenizers differ."""
        if config.loaded_engine is None or self.overrides("draft", "target"):
            return config
        return config.model_copy(update={"target": self.verifier.engine.model})

    def _prefer_draft_model(self, config: DraftConfig) -> DraftConfig:
        """A draft model that the user asked for takes precedence over a shipped drafter that they did not ask for."""
        shipped = SHIPPED.get(self._spec.model) if self._spec.drafter_checkpoint is None else None
        if shipped and config.hidden.checkpoint == str(shipped.resolve()) and config.loaded_engine:
            return config.model_copy(update={"auto_model": config.auto_model or "model"})
        return config


class _Sections(StrictConfig):
    """The schema of the ``ClusterSpec.config`` file."""

    verifier: dict[str, Any] = Field(default_factory=dict)
    draft: dict[str, Any] = Field(default_factory=dict)
    router: dict[str, Any] = Field(default_factory=dict)
    cache: dict[str, Any] = Field(default_factory=dict)
    learner: dict[str, Any] = Field(default_factory=dict)
    autoscaler: dict[str, Any] = Field(default_factory=dict)
