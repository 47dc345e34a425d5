"""Tracks verify tasks in flight, so that the router does not take them for lost when a heartbeat omits them.

A timeout is not enough, because a busy router reads heartbeats seconds late. If it reopened those sessions, it would
fall further behind, and discard every verdict as outdated.
"""

from collections import deque
from collections.abc import Iterable

from paceline.v1.verifier_pb2 import Heartbeat


class TasksInTransit:
    """Verify tasks sent on one gRPC stream that the verifier has not yet reported as received."""

    def __init__(self, max_tasks: int) -> None:
        self._session_ids: deque[str] = deque(maxlen=max_tasks)  # oldest first
        self._num_sent = 0

    def add(self, session_ids: Iterable[str]) -> None:
        for session_id in session_ids:
            self._session_ids.append(session_id)
            self._num_sent += 1

    def acknowledge(self, heartbeat: Heartbeat) -> set[str]:
        """Return the sessions with a task that the heartbeat predates."""
        while len(self._session_ids) > max(0, self._num_sent - heartbeat.num_received_tasks):
            self._session_ids.popleft()
        return set(self._session_ids)
