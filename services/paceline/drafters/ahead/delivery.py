"""Which sessions' trees leave after a pass. ``speculation.tree_timing`` explains when they are due."""

from collections.abc import Collection, Iterable
from typing import Protocol

from paceline.speculation.tree_timing import TreeTimer


class TimedSession(Protocol):
    timer: TreeTimer
    has_changed: bool  # since its last tree was sent


def is_due(sessions: Iterable[TimedSession], now: float, pass_s: float) -> bool:
    """Whether a tree would be late after another pass."""
    end_s = now + pass_s
    return any(True for session in sessions if session.has_changed and session.timer.due_s < end_s)


def take_due[S: TimedSession](sessions: Collection[S], now: float, pass_s: float, *, is_growing: bool) -> list[S]:
    """Trees for other verifiers stay, unless they are due soon enough to share the message or are finished."""
    timers = {session.timer for session in sessions if session.has_changed or is_growing}
    due = {timer for timer in timers if timer.advance(now, pass_s)}
    return [session for session in sessions if session.timer in due] if is_growing else list(sessions)
