"""What is simulated, and what the two ways to simulate it have in common."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from pydantic import Field

from paceline.config.base import StrictConfig
from paceline.scaling.planning.settings import Curves, Goals, Profile
from paceline.scaling.planning.signals import Activity
from paceline.scaling.simulator.workload import Arrivals, Floats, Workload


class Incident(StrictConfig):
    """Something that goes wrong for a while."""

    from_s: float = Field(0.0, ge=0)
    until_s: float = Field(1e9, ge=0)
    acceptance: float | None = Field(None, ge=0, le=1)
    drafts_down: bool = False


class Scenario(StrictConfig):
    """A cluster and what becomes of it."""

    workload: Workload = Workload()
    profile: Profile = Profile()
    goals: Goals = Goals()
    verifiers: int = Field(4, ge=1, le=100_000)
    """At the start."""
    drafts: int = Field(1, ge=0, le=100_000)
    """At the start."""
    autoscale: bool = False
    """Whether the autoscaler runs, by `goals`."""
    fixed_k: bool = False
    """Always draft profile.k tokens; else as many as pay."""
    patience_s: float = Field(30.0, gt=0)
    """A request that has no place by then gives up."""
    incidents: tuple[Incident, ...] = ()
    """Each has from_s, until_s, and another `acceptance` or `drafts_down: true`."""
    price: float = Field(0.0, ge=0)
    """Of a GPU-hour."""
    fluid: bool = False
    """As a fluid: any size in seconds, with good means and too good tails."""
    seed: int = Field(0, ge=0)
    """The same one gives the same result."""


@dataclass(frozen=True, slots=True)
class Latencies:
    """Seconds for each request, [N]; infinite for one that never got so far."""

    first_token: Floats
    between_tokens: Floats  # on average
    asked: Arrivals


class SimulatedCluster(Protocol):
    """Exact, or a fluid."""

    seen: Activity  # added to as it runs; whoever looks puts a new one there
    bubbles_s: float  # that verifiers waited for drafts

    def resize(self, verifiers: int, drafts: int, curves: Curves) -> None:
        """So many workers serve from now on; a verifier at least."""
        ...

    def run(self, until: float) -> None: ...

    @property
    def prefilling(self) -> float:
        """Requests that have a place, and no token yet."""
        ...

    def latencies(self) -> Latencies: ...


def best_k(scenario: Scenario, curves: Curves, cycle_s: Callable[[int], float]) -> int:
    """The K that commits the most tokens a second, as routers choose it; unless it is fixed."""
    most = curves.profile.k
    return most if scenario.fixed_k else max(range(most + 1), key=lambda k: curves.tau[k] / cycle_s(k))
