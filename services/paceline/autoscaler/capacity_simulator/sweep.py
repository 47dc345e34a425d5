"""Parameter sweeps over a scenario, and Helm values for the chosen variant."""

import itertools
import json
import math
from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import Field

from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.simulation import SimulationResult
from paceline.autoscaler.planning.settings import PoolLimits
from paceline.common.config.loading import build
from paceline.common.config.values import Override
from paceline.common.files.strict_yaml import Node
from paceline.common.types.errors import InvalidRequest

MAX_VARIANTS = 1000


class Sweep(Scenario):
    """A scenario with keys to vary."""

    sweep: dict[str, tuple[Any, ...]] = Field({})
    """Dotted keys and the values to try; every combination is run. To vary several keys together, such as those of a
    drafter, list mappings of dotted keys under any label, each with a `name`."""
    attainment: float = Field(95.0, ge=0, le=100)
    """Percentage of requests that must meet both latency targets for a variant to be chosen."""

    def variants(self) -> Iterator[tuple[str, Scenario]]:
        """Yield each variant with its name. Raises InvalidRequest for an unknown key or an invalid value."""
        count = math.prod(map(len, self.sweep.values()))
        if not 1 <= count <= MAX_VARIANTS:
            raise InvalidRequest("sweep", expected=f"1 to {MAX_VARIANTS} combinations", got=count)
        base = Node.of(self.model_dump(include=set(Scenario.model_fields)), "sweep")
        for combination in itertools.product(*self.sweep.values()):
            names, overrides = [], []
            for key, value in zip(self.sweep, combination, strict=True):
                changes = dict(value) if isinstance(value, dict) else {key: value}
                names.append(f"{key}={changes.pop('name', None) or json.dumps(value, default=str)}")
                overrides += [Override(str(name), Node.of(change, "sweep")) for name, change in changes.items()]
            yield " ".join(names) or "as given", build(Scenario, base, overrides)

    def cheapest(self, results: Mapping[str, SimulationResult]) -> str | None:
        """Return the name of the cheapest variant that reaches ``attainment``, if any."""
        good = [name for name, result in results.items() if result.summary()["attainment_%"] >= self.attainment]
        return min(good, key=lambda name: results[name].gpu_hours * (results[name].scenario.price or 1), default=None)


def helm_values(scenario: Scenario, verifier_pool: str = "main", draft_pool: str = "main") -> dict[str, Any]:
    """Return Helm values with the simulated pool sizes or autoscaler. Models and devices are left to other files."""
    profile = scenario.profile
    goals = scenario.goals

    def scaling(size: int, limits: PoolLimits) -> dict[str, Any]:
        scaled = {"owner": "autoscaler", "min": limits.min, "max": max(1, limits.max)}
        return {"scaling": scaled if scenario.autoscale else {"owner": "fixed", "replicas": size}}

    max_sessions = profile.max_sessions * (goals.verifiers.max if scenario.autoscale else scenario.verifiers)
    verifier_config = profile.model_dump(include={"step_tokens", "max_sessions"})
    values: dict[str, Any] = {
        "verifiers": {verifier_pool: scaling(scenario.verifiers, goals.verifiers) | {"config": verifier_config}},
        "drafts": {draft_pool: scaling(scenario.drafts, goals.drafts) | {"config": {"max_sessions": max_sessions}}},
    }
    values["router"] = {"config": {"default_draft_tokens": profile.k, "max_sessions": max_sessions}}
    if scenario.holds_requests or scenario.autoscale:
        targets = {"target_ttft_ms": goals.ttft_ms, "target_itl_ms": goals.itl_ms}
        values["router"]["config"] |= targets if scenario.holds_requests else dict.fromkeys(targets)
        values["router"]["config"]["queue_timeout_s"] = scenario.queue_timeout_s
    if scenario.autoscale:
        values["autoscaler"] = {"config": scenario.model_dump(mode="json", include={"profile", "goals"})}
    return values
