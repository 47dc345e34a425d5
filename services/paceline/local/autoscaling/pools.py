"""Worker pools that are child processes.

A name such as verifier-2 stands for a share of the machine in the cluster's plan. It is taken until its process has
exited, so a pool never exceeds the plan, even while some of its workers drain.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress

from paceline.autoscaler.planning.decision import Decision
from paceline.autoscaler.planning.settings import Goals
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.errors import StartFailed
from paceline.common.types.workers import Side
from paceline.local.child import Child, ChildState, ProcessSpec
from paceline.local.supervisor import Supervisor

PERMANENT_WORKER = "verifier-0"  # routers know its address, so they can serve without the registry
DRAIN_TIMEOUT_S = 600.0  # for sessions that no other worker has room for


class ProcessPools:
    """Implements ``Pools`` for the workers of ``supervisor``. ``process_spec`` describes a new one, given its name."""

    def __init__(
        self,
        supervisor: Supervisor,
        goals: Goals,
        process_spec: Callable[[str], ProcessSpec],
        on_decision: Callable[[Decision], None],
    ) -> None:
        self._supervisor = supervisor
        self._goals = goals
        self._process_spec = process_spec
        self._on_decision = on_decision
        self._starting: dict[Child, asyncio.Task[None]] = {}
        self._leaving: dict[Child, asyncio.Task[None]] = {}
        self._sizes = {side: len(self._members(side)) for side in Side if goals.limits(side).max}

    async def saved_state(self) -> None:
        """The pools end with their autoscaler."""

    async def sizes(self) -> Mapping[Side, int]:
        self._reconcile()  # a worker may have failed for good
        return dict(self._sizes)

    async def resize(self, side: Side, size: int) -> None:
        self._sizes[side] = size
        self._reconcile()

    async def announce(self, decision: Decision) -> None:
        self._on_decision(decision)

    def ready(self, side: Side) -> list[Child]:
        return [child for child in self._members(side) if child.state is ChildState.READY]

    def renew(self, side: Side) -> None:
        """Replace a pool's workers, after a change of their settings."""
        for child in self._members(side):
            self._leaving[child] = asyncio.create_task(self._remove(child))
        self._reconcile()

    async def close(self) -> None:
        """Leave all processes to the supervisor."""
        await cancel_and_wait(*self._starting.values(), *self._leaving.values())

    def _names(self, side: Side) -> list[str]:
        return [f"{side.value}-{index}" for index in range(self._goals.limits(side).max)]

    def _members(self, side: Side) -> list[Child]:
        children = filter(None, map(self._supervisor.children.get, self._names(side)))
        staying = (child for child in children if child not in self._leaving)
        return [child for child in staying if child in self._starting or child.state is not ChildState.FAILED]

    def _reconcile(self) -> None:
        for side, size in self._sizes.items():
            members = sorted(self._members(side), key=_dispensability)
            for child in members[size:]:
                self._leaving[child] = asyncio.create_task(self._remove(child))
            free = [name for name in self._names(side) if name not in self._supervisor.children]
            for name in free[: max(0, size - len(members))]:
                child = self._supervisor.add(self._process_spec(name))
                self._starting[child] = asyncio.create_task(self._start(child, side))

    async def _start(self, child: Child, side: Side) -> None:
        """Keep trying while the worker is wanted, as Kubernetes does. The planner reports it as unschedulable."""
        while True:
            with suppress(StartFailed):  # the supervisor's observer has been told
                await child.start()
                break
            await asyncio.sleep(self._goals.limits(side).start_s)
        del self._starting[child]

    async def _remove(self, child: Child) -> None:
        await cancel_and_wait(self._starting.pop(child, None))
        await child.stop(DRAIN_TIMEOUT_S + self._supervisor.grace_s)
        del self._supervisor.children[child.spec.name]
        del self._leaving[child]
        self._reconcile()


def _dispensability(child: Child) -> tuple[bool, bool]:
    return child.spec.name != PERMANENT_WORKER, child.state is not ChildState.READY
