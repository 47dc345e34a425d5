"""Paceline as a user starts it, with ``paceline up``."""

import json
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

from paceline.common.runtime.reloader import file_signature
from paceline.common.types.workers import AUTO
from paceline.engine.backends.cpu.variants import KERNELS_ENV
from paceline.engine.loader import cache_folder

from bench.everyday.client import Endpoint, connect
from bench.lib.checkout import RunningCluster, paceline_up, source_digest
from bench.lib.idle_memory import resident_bytes
from bench.lib.machine import ROOT

_DRAFT_PREFIX = "draft: "


@dataclass(frozen=True)
class PacelineServer:
    model: str
    draft_model: str = AUTO
    kernels: str = ""  # a variant to force
    settings: tuple[str, ...] = ()
    checkout: Path = ROOT

    @cached_property
    def identity(self) -> str:
        # This checkout's source is not part of it, because it selects the folder of the samples.
        source = "" if self.checkout == ROOT else source_digest(self.checkout)
        models = [(name, _signatures(name)) for name in (self.model, self.draft_model)]
        return json.dumps([source, models, self.kernels, self.settings])

    @asynccontextmanager
    async def start(self) -> AsyncIterator[Endpoint]:
        with tempfile.TemporaryDirectory(prefix="paceline-everyday-") as folder:
            log = Path(folder, "up.log")
            settings = (f"cache.folder={folder}/prefixes", *self.settings)
            options = [f"--model={self.model}", f"--draft-model={self.draft_model}"]
            options += [f"--set={setting}" for setting in settings]
            environment = {KERNELS_ENV: self.kernels, "PACELINE_HOME": str(self._home())}
            with paceline_up(self.checkout, options, environment=environment, log=log) as cluster:
                async with connect(cluster.addresses["http"]) as http:
                    models = (await http.get("/v1/models")).raise_for_status().json()
                    fields = {"model": models["data"][0]["id"], "return_token_ids": True}
                    yield Endpoint(http, self._origin(log), fields, draft_worker_mb=partial(_draft_worker_mb, cluster))

    def _origin(self, log: Path) -> str:
        lines = log.read_text(encoding="utf-8").splitlines()
        choices = [line.partition(_DRAFT_PREFIX)[2] for line in lines if _DRAFT_PREFIX in line]
        draft = "; ".join(choices) or Path(self.draft_model).name
        return f"source {source_digest(self.checkout)}; draft: {draft}"

    def _home(self) -> Path:
        """Two versions would replace each other's packed weights at every start, so they share only the models."""
        own = cache_folder.cache_root().absolute()
        if self.checkout == ROOT:
            return own
        home = own / "bench" / "baseline-home"
        home.mkdir(parents=True, exist_ok=True)
        if not (home / "models").is_symlink():
            (own / "models").mkdir(exist_ok=True)
            (home / "models").symlink_to(own / "models")
        return home


def _draft_worker_mb(cluster: RunningCluster) -> float:
    worker = cluster.service_processes().get("draft")
    return resident_bytes(worker) / 1e6 if worker else 0.0


def _signatures(model: str) -> list[tuple[int, ...]]:
    """A draft that is trained again into the same folder is another draft."""
    path = Path(model)
    return [file_signature(str(file)) for file in (path, *sorted(path.glob("*"))) if file.is_file()]
