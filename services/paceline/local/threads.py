"""Divides the machine's cores among the workers of a local cluster.

The pools share the cores, since a session's draft and verify steps alternate; a pool's workers split them.
vLLM keeps cores of its own, since its GPUs would idle while it waits for one.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import DraftConfig
from paceline.common.runtime.machine.cores import usable_cores, useful_threads
from paceline.common.runtime.machine.resources import available_cpus
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel


@dataclass(frozen=True, slots=True)
class ThreadBudget:
    """The limits of the workers' default thread counts."""

    model_limits: Mapping[str, int] = field(default_factory=dict)  # by service, once its model's size is known
    cores: int = field(default_factory=usable_cores)
    logical_cpus: int = field(default_factory=lambda: len(available_cpus()))

    def default_threads(self, service: str, num_workers: int, reserved_cores: int) -> int:
        share = max(1, (self.cores - reserved_cores) // max(1, num_workers))
        return min(share, self.model_limits.get(service, share))


def model_limits(engines: Mapping[str, EngineConfig], models: Mapping[str, LocalModel]) -> dict[str, int]:
    """Return the threads that each service's model can use. ``engines`` are by service, and ``models`` by name."""
    limits = {
        service: useful_threads(footprint(models[engine.model], engine.dtype).parameters)
        for service, engine in engines.items()
        if engine.model in models
    }
    if "draft" not in engines and "verifier" in limits:  # a hidden-state drafter has the target's width and LM head
        limits["draft"] = limits["verifier"]
    return limits


@dataclass(frozen=True, slots=True)
class CpuAllocation:
    """The threads that the workers were given, by default or by the user."""

    budget: ThreadBudget
    pool_sizes: Mapping[str, int]  # by service
    target: EngineConfig
    draft: DraftConfig
    num_vllm_processes: int

    def __str__(self) -> str:
        parts = [f"{self.num_vllm_processes} for vLLM"] if self.num_vllm_processes else []
        for service, count in self.pool_sizes.items():
            threads = self._threads(service)
            if count and threads:
                parts.append(f"{count} {service} × {threads} thread{'s' if threads > 1 else ''}")
        cores, cpus = self.budget.cores, self.budget.logical_cpus
        machine = f"{cpus} CPUs" if cores == cpus else f"{cores} of {cpus} CPUs"
        return f"{machine}{'' if self.num_vllm_processes else ', shared'}: {', '.join(parts)}"

    @property
    def free_cores(self) -> int:
        """The cores that neither pool uses."""
        return max(0, self.budget.cores - self.num_vllm_processes - max(self._threads_per_pool()))

    def router_settings(self) -> dict[str, Any]:
        """Keep draft and verify steps from overlapping on the same cores, which only slows both down."""
        drafter = self.draft.loaded_engine or self.draft.hidden
        threads = sum(self._threads_per_pool())
        if self.num_vllm_processes or {self.target.device, drafter.device} != {"cpu"} or threads <= self.budget.cores:
            return {}
        # The router knows neither hyperthreads nor quotas, and would see room.
        return {"draft_ahead": "never"} if threads <= self.budget.logical_cpus else {}

    def _threads_per_pool(self) -> list[int]:
        return [count * self._threads(service) for service, count in self.pool_sizes.items()]

    def _threads(self, service: str) -> int:
        """Return a worker's compute threads, or 0 if it runs no model or vLLM manages them."""
        if service == "verifier":
            return 0 if self.num_vllm_processes else self.target.threads or 0
        engine = self.draft.engine
        return (engine.threads if engine else None) or self.draft.hidden.threads or 0
