"""The CPU time of the services' own Python code, and the queueing that it causes."""

import math
from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from bench.round_simulator.events import Action, Device


class CpuTime(NamedTuple):
    """Of handling one message or step."""

    fixed_s: float = 0.0
    session_s: float = 0.0

    def of(self, num_sessions: int) -> float:
        return self.fixed_s + num_sessions * self.session_s


_FREE = CpuTime()


@dataclass(frozen=True, slots=True)
class ServiceTimes:
    verifier_receives: CpuTime = _FREE
    verifier_completes: CpuTime = _FREE  # a step, up to sending its verdicts
    router_relays_commits: CpuTime = _FREE
    router_commits: CpuTime = _FREE  # a step, including its streams
    router_relays_drafts: CpuTime = _FREE
    draft_exchanges: CpuTime = _FREE  # one message in either direction
    tree_step_s: float = 0.0  # this and the next: the bookkeeping of a draft model's step while it drafts ahead
    tree_row_s: float = 0.0
    cores: float = math.inf  # that all services share


FREE_SERVICES = ServiceTimes()
# Each service's total is fitted to `bench pace` over HTTP, on a 2 GHz Skylake. Its division among messages is assumed.
MEASURED_SERVICES = ServiceTimes(
    verifier_receives=CpuTime(0.6e-3, 10e-6),
    verifier_completes=CpuTime(1.4e-3, 40e-6),
    router_relays_commits=CpuTime(0.7e-3, 5e-6),
    router_commits=CpuTime(1.3e-3, 65e-6),
    router_relays_drafts=CpuTime(0.7e-3, 10e-6),
    draft_exchanges=CpuTime(0.7e-3, 10e-6),
    tree_step_s=0.3e-3,
    tree_row_s=2.5e-6,
)


class Interpreter:
    """A Python process, which does one thing at a time however many cores are free."""

    def __init__(self, cores: Device) -> None:
        self._cores = cores
        self._jobs: deque[tuple[float, Action]] = deque()  # the first is running

    def run(self, cpu_s: float, on_done: Action) -> None:
        if not cpu_s and not self._jobs:
            on_done()
            return
        self._jobs.append((cpu_s, on_done))
        if len(self._jobs) == 1:
            self._cores.run(cpu_s, self._finish)

    def _finish(self) -> None:
        _, on_done = self._jobs.popleft()
        if self._jobs:
            self._cores.run(self._jobs[0][0], self._finish)
        on_done()
