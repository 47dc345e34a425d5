"""Tells a round that a verifier has lost from one that had not reached it when it sent a heartbeat.

Arrival times cannot: a busy router reads heartbeats seconds late. If it reopened the sessions that those omit, it would
fall further behind, and discard every verdict as outdated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from paceline.v1.verifier_pb2 import Heartbeat


class TasksInTransit:
    """The tasks of one stream that no heartbeat has acknowledged."""

    def __init__(self, max_tasks: int) -> None:
        self._session_ids: deque[str] = deque(maxlen=max_tasks)  # oldest first
        self._num_sent = 0

    def add(self, session_ids: Iterable[str]) -> None:
        for session_id in session_ids:
            self._session_ids.append(session_id)
            self._num_sent += 1

    def acknowledge(self, heartbeat: Heartbeat) -> set[str]:
        """Return the sessions with a task that the heartbeat predates. For older verifiers, none are known."""
        num_received = heartbeat.num_received_tasks if heartbeat.HasField("num_received_tasks") else self._num_sent
        while len(self._session_ids) > max(0, self._num_sent - num_received):
            self._session_ids.popleft()
        return set(self._session_ids)
