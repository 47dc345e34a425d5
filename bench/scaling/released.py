"""The planner and placement of release 0.4.0, to run in today's simulator."""

from __future__ import annotations

import sys
from functools import cache
from types import ModuleType

from paceline.placement.load import PREFILL_TOKENS_PER_SESSION, Prefill, VerifierLoad
from paceline.scaling.capacity_simulator.scenario import Scenario
from paceline.scaling.capacity_simulator.simulation import Scaler

from bench.lib.checkout import RELEASE_0_4, release_checkout

_PACKAGE = "released_planning"
_MODULES = ("confidence", "settings", "state", "arrivals", "signals", "policies", "planner")  # imported ones first


class SessionCountLoad(VerifierLoad):
    """Counts sessions and cached prefixes, but no queued prefill."""

    def cost(self, prefill: Prefill, now: float) -> float:
        return len(self.sessions) - prefill.cached_tokens.get(self.address, 0) / PREFILL_TOKENS_PER_SESSION


def released_scaler(scenario: Scenario) -> Scaler:
    """Goals that the scenario does not set have the release's defaults."""
    modules = _import_planning()
    goals = modules["settings"].Goals.model_validate(scenario.goals.model_dump(exclude_unset=True))
    planner = modules["planner"].Planner(scenario.profile, goals)
    return lambda observation, _: [planner.decide(observation)]


@cache
def _import_planning() -> dict[str, ModuleType]:
    """Import the release's package under another name, so that it can be loaded beside today's."""
    folder = release_checkout(RELEASE_0_4) / "services/paceline/scaling/planning"
    modules = {}
    for name in _MODULES:
        path = folder / f"{name}.py"
        module = modules[name] = ModuleType(f"{_PACKAGE}.{name}")
        sys.modules[module.__name__] = module
        source = path.read_text().replace("paceline.scaling.planning", _PACKAGE)
        exec(compile(source, path, "exec"), vars(module))  # noqa: S102  # this repository's own history
    return modules
