"""Grants verifiers credit: the rounds that a session may run without a task for each.

A session that waits for drafts gets one round at a time. So do the others of its verifier if the drafts gain more than
all of them lose by waiting (see ``cohorts``). Every other session gets the full credit, renewed when half is spent.

Credit can be recalled at any time, so the router never infers from it what a verifier does. Each verdict says whether
the next round has begun.
"""

from paceline.common.types.messages import EMPTY_PROPOSAL, Proposal, VerifyTask
from paceline.router.rounds.sessions.session import Session
from paceline.router.rounds.shared_state import RoundsState
from paceline.router.rounds.workers.cohorts import Cohorts
from paceline.speculation.controller import Mode


class CreditGrants:
    """``round_spans`` tells verifiers that every round has a span of its own."""

    def __init__(self, state: RoundsState, *, round_spans: bool) -> None:
        self._state = state
        self._round_spans = round_spans

    def start(self, session: Session, cohorts: Cohorts) -> None:
        """Send the task that starts the session's current round."""
        self._send(session, cohorts, session.slot.proposal, is_update=False)

    def review(self, session: Session, cohorts: Cohorts) -> None:
        """Recall or renew the credit of a session whose round is on its verifier, if either is due."""
        credit = _credit(session, cohorts)
        remaining = session.credit.last_round - session.round_id + 1
        if not session.credit.renewal_round or remaining > credit or (credit > 1 and remaining <= credit // 2):
            self._send(session, cohorts, EMPTY_PROPOSAL, is_update=True)

    def _send(self, session: Session, cohorts: Cohorts, proposal: Proposal, *, is_update: bool) -> None:
        assert session.verifier is not None, "only sessions that a verifier holds run rounds"
        credit = _credit(session, cohorts)
        session.credit.grant(session.round_id, credit)
        task = VerifyTask(
            fence=session.fence(session.verifier),
            proposal=proposal,
            trace=session.trace,
            feed=session.draft.feed if session.draft is not None else None,
            features_later=_defers_features(session),
            trimmable=session.is_auto,
            credit=credit,
            is_update=is_update,
            round_spans=self._round_spans,
            max_head_drafts=session.max_head_drafts,
            max_lookup_drafts=session.max_lookup_drafts,
        )
        self._state.actions.verifies[session.verifier.worker].append(task)


def _credit(session: Session, cohorts: Cohorts) -> int:
    return 1 if session.slot.waits or session.backpressured or cohorts.in_lockstep else cohorts.credit


def _defers_features(session: Session) -> bool:
    lease = session.draft
    return lease is not None and (session.slot.mode is Mode.PLAIN or lease.limits.model_disabled)
