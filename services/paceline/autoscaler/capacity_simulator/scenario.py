"""The scenario schema, and the interface shared by the discrete-event and fluid simulators."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import numpy as np
from pydantic import Field

from paceline.autoscaler.capacity_simulator.workload import Arrivals, Floats, Workload
from paceline.autoscaler.planning.observation import Activity
from paceline.autoscaler.planning.settings import Goals, PerfModel, Profile
from paceline.common.config.base import StrictConfig


class Incident(StrictConfig):
    """A temporary change of the acceptance rate, or an outage of the draft pool."""

    from_s: float = Field(0.0, ge=0)
    until_s: float = Field(1e9, ge=0)
    acceptance: float | None = Field(None, ge=0, le=1)
    drafts_down: bool = False


class Scenario(StrictConfig):
    """A cluster and the workload to run on it."""

    workload: Workload = Workload()
    profile: Profile = Profile()
    goals: Goals = Goals()
    verifiers: int = Field(4, ge=1, le=100_000)
    """Initial number of verifiers."""
    drafts: int = Field(1, ge=0, le=100_000)
    """Initial number of draft workers."""
    autoscale: bool = False
    """Run the autoscaler, configured by `goals`."""
    latency_targets: bool | None = None
    """Give the router the targets in `goals`, so that it holds what the verifiers cannot take. Null follows
    `autoscale`, as the Helm chart does."""
    shared_cache: bool = False
    """The verifiers share a prefix cache tier, such as Redis. Otherwise each reuses only what it has computed."""
    fixed_k: bool = False
    """Always draft `profile.k` tokens, instead of the number that maximises throughput."""
    queue_timeout_s: float = Field(30.0, gt=0)
    """A request that is not admitted within this time is dropped."""
    incidents: tuple[Incident, ...] = ()
    """Temporary faults, each with `from_s`, `until_s`, and a different `acceptance` or `drafts_down: true`."""
    price: float = Field(0.0, ge=0)
    """Price of one GPU-hour."""
    fluid: bool = False
    """Use the fluid approximation. It simulates any cluster size in seconds; means are good, but tails optimistic.
    It ignores `latency_targets` and the prefixes of a trace."""
    seed: int = Field(0, ge=0)
    """Random seed. The same seed gives the same result."""

    @property
    def holds_requests(self) -> bool:
        return self.autoscale if self.latency_targets is None else self.latency_targets


@dataclass(frozen=True, slots=True)
class Latencies:
    """Per-request latencies, [N]. A value is infinite if the request never got that far."""

    ttft_s: Floats
    itl_s: Floats  # mean over the request
    arrivals: Arrivals

    @classmethod
    def from_times(cls, arrivals: Arrivals, first: Floats, last: Floats, ttft_delay_s: Floats | float = 0) -> Latencies:
        """Compute latencies from the times of each request's first and last token."""
        decode_s = np.subtract(last, first, out=last.copy(), where=np.isfinite(last))
        return cls(
            first + ttft_delay_s - arrivals.times, decode_s / np.maximum(1, arrivals.output_tokens - 1), arrivals
        )


class SimulatedCluster(Protocol):
    activity: Activity  # accumulated by ``run``; the caller replaces it for each interval
    draft_stall_s: float  # total time that verifiers waited for drafts

    def resize(self, verifiers: int, drafts: int, perf: PerfModel) -> None:
        """Set the number of ready workers. There is always at least one verifier."""

    def run(self, until: float) -> None: ...

    @property
    def prefilling(self) -> float:
        """Number of admitted requests that have no token yet."""

    def latencies(self) -> Latencies: ...


def best_k(scenario: Scenario, perf: PerfModel, cycle_s: Callable[[int], float]) -> int:
    """Return the K that commits the most tokens per second, as routers choose it, unless the scenario fixes K."""
    max_k = perf.profile.k
    return max_k if scenario.fixed_k else max(range(max_k + 1), key=lambda k: perf.tau[k] / cycle_s(k))
