"""What the autoscaler needs from the platform that runs the workers."""

from collections.abc import Mapping
from typing import Protocol

from paceline.autoscaler.planning.decision import Decision, Reason
from paceline.autoscaler.planning.state import PlannerState
from paceline.common.types.errors import Unavailable
from paceline.common.types.workers import Side


class PoolError(Unavailable):
    """The pools could not be read or resized. The next iteration tries again."""

    def __init__(self, reason: Reason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class Pools(Protocol):
    """Kubernetes Deployments, or the processes of a local cluster. All methods but ``announce`` may raise PoolError."""

    async def saved_state(self) -> PlannerState | None:
        """Return what an earlier autoscaler of these pools has left."""
        ...

    async def sizes(self) -> Mapping[Side, int]:
        """Return the requested size of each scaled pool, which includes workers that are still starting."""
        ...

    async def resize(self, side: Side, size: int) -> None:
        """Request a size, without waiting for workers to start or drain."""
        ...

    async def announce(self, decision: Decision) -> None:
        """Show a decision to the operator."""
        ...
