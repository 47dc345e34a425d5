"""What a local cluster is to be, and the configuration of each of its services that follows from it."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from pydantic import Field

from paceline.drafters import selection
from paceline.local.cache import CacheSection
from paceline.local.child import Restart
from paceline.nouns.errors import InvalidRequest
from paceline.runtime.config import Closed, DraftConfig, EngineConfig, RouterConfig, VerifierConfig, load

KINDS: dict[str, type[Closed]] = {"verifier": VerifierConfig, "draft": DraftConfig, "router": RouterConfig}
SECTIONS: dict[str, type[Closed]] = {**KINDS, "cache": CacheSection}
NO_MODEL = NO_CACHE = "none"
LOOKUPS = selection.LOOKUPS
LEAVE_S = 2.0
"""Of a local router, for whoever stops it has pressed Ctrl-C and waits."""

# Hidden-state drafters that come with Paceline, by the name of the model they were trained for.
SHIPPED = {"demo": Path(__file__).parents[1] / "drafters" / "shipped" / "SmolLM2-135M-Instruct-dspark"}


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """What to start. Everything else about a service goes into ``settings`` or the file."""

    drafts: int = 1
    verifiers: int = 1
    routers: int = 1
    """Router processes behind the one pair of ports."""
    model: str = "demo"
    draft_model: str | None = None
    """Runs draft workers with one beside their other drafters; None or `none` without."""
    drafter_checkpoint: str | Path | None = None
    """Folder of a hidden-state drafter of the model: verifiers keep its features, and draft workers take its drafts or
    those of n-gram lookup by default. `none` runs without one; by default the one that is shipped for the model."""
    dtype: str | None = None
    """Of both models; None for the services' default."""
    weights: str | None = None
    """Of the target: int8, int4 or w8a8; None keeps them as they are."""
    draft_weights: str | None = None
    """Of the draft model."""
    threads: int | None = None
    """CPU threads of each worker; by default each pool shares out all cores, since draft and verify steps alternate."""
    cache: str = NO_CACHE
    """Where workers keep what others may use again: `own` is a Redis server that goes with the cluster and the user's
    folder, a URL another server and that folder; with `none` each verifier keeps it to itself."""
    http_port: int = 0
    """0 takes a free one."""
    grpc_port: int = 0
    """0 takes a free one."""
    config: str | None = None
    """YAML file with the sections verifier, draft, router and cache; wins over the fields above."""
    settings: tuple[str, ...] = ()
    """SECTION.KEY=VALUE; wins over the file."""
    restart: Restart = field(default_factory=Restart)
    """Of every process; workers go on while the router is away."""
    start_timeout_s: float = 300.0
    """For each process to get ready."""
    stop_grace_s: float = 30.0
    """From SIGTERM to SIGKILL, beside the router's ``leave_s``. It gives its Ray 20 s; a worker with sessions has a
    ``leave_s`` of 25 s."""
    log_dir: Path | None = None
    """Logs and effective configurations; by default a temporary folder, removed after a run without failures."""
    commands: Mapping[str, tuple[str, ...]] = field(
        default_factory=lambda: {service: ("-m", f"paceline.{service}") for service in KINDS}
    )
    """Arguments of Python for each service: the seam for tests."""

    def __post_init__(self) -> None:
        for name, least in (("drafts", 0), ("verifiers", 1), ("routers", 1)):
            count = getattr(self, name)
            if not least <= count <= 64:
                raise InvalidRequest(name, expected=f"a whole number, {least} to 64", got=count)


class Configurations:
    """The configuration of each service: the specification's fields, then the file, then the settings."""

    def __init__(self, spec: ClusterSpec) -> None:
        self._spec = spec
        self._sections: dict[str, Any] = load(_Sections, spec.config).model_dump() if spec.config else {}

    def check(self) -> None:
        """Raise InvalidRequest if any service's configuration is wrong."""
        for setting in self._spec.settings:
            service, dot, _ = setting.partition(".")
            if not dot or service not in SECTIONS:
                expected = "verifier.KEY=VALUE, draft.…, router.… or cache.…"
                raise InvalidRequest("--set", expected=expected, got=setting)
        for service in SECTIONS:
            self.of(service, {})

    def of(self, service: str, values: Mapping[str, Any], defaults: Mapping[str, Any] | None = None) -> Closed:
        """One section, a service's configuration or `cache`: with values that win over all else, and with defaults that
        win over nothing."""
        prefix = f"{service}."
        given = [*_flatten("", self._sections.get(service) or {})]
        given += [text.removeprefix(prefix) for text in self._spec.settings if text.startswith(prefix)]
        base = [f"{key}={json.dumps(value)}" for key, value in {**(defaults or {}), **self._base(service)}.items()]
        if any(text.startswith("engine.") for text in given):
            base = [text for text in base if text != "engine=null"]  # a group can't be filled where there is none
        try:
            config = load(SECTIONS[service], None, [*base, *given, *_flatten("", values)])
        except InvalidRequest as error:
            name = f"{service}.{error.field}"
            raise InvalidRequest(name, expected=error.expected, got=error.got, hint=error.hint) from error
        return self._prefer_draft_model(config) if isinstance(config, DraftConfig) else config

    @property
    def verifier(self) -> VerifierConfig:
        """What all verifiers have in common."""
        return cast(VerifierConfig, self.of("verifier", {}))

    @property
    def draft(self) -> DraftConfig:
        """What all draft workers have in common."""
        return cast(DraftConfig, self.of("draft", {}))

    def engines(self) -> dict[str, EngineConfig]:
        """The engines that workers will load, by service."""
        draft = self.draft.loaded_engine if self._spec.drafts else None
        return {"verifier": self.verifier.engine, **({"draft": draft} if draft else {})}

    def models(self) -> tuple[str, ...]:
        """Names of the models the workers load."""
        return tuple(dict.fromkeys(engine.model for engine in self.engines().values()))

    def sharing(self) -> str:
        """Who computes with how many threads on this machine's CPUs, for people.

        The pools share the CPUs, since a session's draft and verify steps alternate; a pool's workers split them.
        """
        parts = []
        for service, count in (("verifier", self._spec.verifiers), ("draft", self._spec.drafts)):
            threads = self._threads(service)
            if count and threads:
                parts.append(f"{count} {service} × {threads} thread{'s' if threads > 1 else ''}")
        return f"{_cores()} CPUs, shared: {', '.join(parts)}"

    def free_cpus(self) -> int:
        """Those that neither pool computes on."""
        pools = ("verifier", self._spec.verifiers), ("draft", self._spec.drafts)
        return max(0, _cores() - max(count * (self._threads(service) or 0) for service, count in pools))

    def _pools_share_cores(self) -> bool:
        draft = self.draft.loaded_engine or self.draft.hidden
        pools = ("verifier", self._spec.verifiers), ("draft", self._spec.drafts)
        threads = sum(count * (self._threads(service) or 0) for service, count in pools)
        return self.verifier.engine.device == draft.device == "cpu" and threads > _cores()

    def _threads(self, service: str) -> int | None:
        """Those that a worker computes with; None if it doesn't."""
        found = self.of(service, {})
        engine, hidden = getattr(found, "engine", None), getattr(found, "hidden", None)
        return getattr(engine, "threads", None) or getattr(hidden, "threads", None)

    def _base(self, service: str) -> dict[str, Any]:
        spec = self._spec
        if service == "cache":
            return {"redis": "", "folder": ""} if spec.cache == NO_CACHE else {"redis": spec.cache}
        if service == "router":
            ports = {"http_port": spec.http_port, "grpc_port": spec.grpc_port}
            # Overlapping draft and verify steps on the same cores only slows both down.
            lockstep = {"cohorts": 1} if self._pools_share_cores() else {}
            return {**ports, "replicas": spec.routers, "leave_s": LEAVE_S, **lockstep}
        model = spec.model if service == "verifier" else spec.draft_model or NO_MODEL
        pool = max(1, spec.verifiers if service == "verifier" else spec.drafts)
        threads = spec.threads or max(1, _cores() // pool)
        extra = self._hidden(service, threads)
        if model == NO_MODEL:
            if spec.draft_weights is not None:
                raise InvalidRequest("draft_weights", expected="a draft model to quantise", got=spec.draft_weights)
            return {"engine": None, **extra}
        weights = spec.weights if service == "verifier" else spec.draft_weights
        options = {"engine.dtype": spec.dtype, "engine.weights": weights}
        given = {key: value for key, value in options.items() if value is not None}
        return {"engine.model": model, "engine.threads": threads, **given, **extra}

    def _hidden(self, service: str, threads: int) -> dict[str, Any]:
        """What a hidden-state drafter adds to a worker's settings."""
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

    def _prefer_draft_model(self, config: DraftConfig) -> DraftConfig:
        """A draft model that the user asked for takes precedence over a shipped drafter that they did not ask for."""
        shipped = SHIPPED.get(self._spec.model) if self._spec.drafter_checkpoint is None else None
        if shipped and config.hidden.checkpoint == str(shipped.resolve()) and config.loaded_engine:
            return config.model_copy(update={"auto_model": config.auto_model or "model"})
        return config


def _cores() -> int:
    return len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1


class _Sections(Closed):
    """The file ``ClusterSpec.config`` names."""

    verifier: dict[str, Any] = Field(default_factory=dict)
    draft: dict[str, Any] = Field(default_factory=dict)
    router: dict[str, Any] = Field(default_factory=dict)
    cache: dict[str, Any] = Field(default_factory=dict)


def _flatten(prefix: str, values: Mapping[str, Any]) -> Iterator[str]:
    """Nested values as dotted KEY=VALUE, so that a file changes single fields of a group."""
    for key, value in values.items():
        if isinstance(value, dict):
            yield from _flatten(f"{prefix}{key}.", value)
        else:
            yield f"{prefix}{key}={json.dumps(value)}"
