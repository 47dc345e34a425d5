"""Ends sessions at their deadline, or when they have made no progress for too long.

A session makes progress when it commits a token, and whenever its verifier runs a step while its round is due there.
That step computes either its prompt or the work ahead of it, which is finite because a verifier serves the oldest
session first. A session that waits for its client, or for a verifier with capacity, makes no progress.

Nothing here runs per token: a timer that finds later progress sets itself again.
"""

from functools import partial

from paceline.router.rounds.leasing import Leasing
from paceline.router.rounds.sessions.round_progress import RoundTimes
from paceline.router.rounds.sessions.session import Phase, Session
from paceline.router.rounds.shared_state import RoundsState

_AWAITING_STEP = frozenset({Phase.READY, Phase.VERIFYING})


class Expiry:
    def __init__(self, state: RoundsState, leases: Leasing) -> None:
        self._state = state
        self._leases = leases

    def watch(self, session: Session) -> None:
        # The timer does not hold the session, so that a finished one's tokens are freed before it is due.
        is_current = partial(self._is_current, session.session_id, session.times)
        self._state.schedule(_expires_at(session), partial(self._check, session.session_id), is_current)

    def on_heartbeat(self, address: str) -> None:
        """Count a verifier's latest step as progress of the sessions that wait for it."""
        verifier = self._state.workers.verifiers.get(address)
        if verifier is None:
            return
        for session_id in verifier.sessions:
            session = self._state.sessions[session_id]
            if session.phase in _AWAITING_STEP:
                session.times.advance(verifier.last_step_at)

    def _is_current(self, session_id: str, times: RoundTimes) -> bool:
        """A resumed request reuses the id, and has its own timer."""
        session = self._state.sessions.get(session_id)
        return session is not None and session.times is times

    def _check(self, session_id: str, now: float) -> None:
        session = self._state.sessions[session_id]
        if now < _expires_at(session):
            self.watch(session)
        else:
            self._leases.fail(session, session.deadline.error(now))


def _expires_at(session: Session) -> float:
    return session.deadline.expiry(max(session.times.last_commit_at, session.times.advanced_at))
