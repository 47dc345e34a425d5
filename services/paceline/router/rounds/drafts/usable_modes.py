"""Which modes a session can use. The sessions of a verifier with the same drafter and modes choose together."""

from paceline.common.types.messages import PREDICTION
from paceline.common.types.workers import DrafterInfo
from paceline.router.rounds.sessions.session import Session
from paceline.router.rounds.shared_state import RoundsState
from paceline.speculation.controller import Mode
from paceline.speculation.mode_choice import ModeChoice
from paceline.speculation.steering import LOOKUP_MODELS


def mode_choice(session: Session, draft_worker: str, drafter: DrafterInfo, state: RoundsState) -> ModeChoice:
    assert session.verifier is not None, "the modes depend on the verifier"
    verifier = session.verifier.worker
    excluded = None
    if not (_can_use_trees(session, drafter, state) and _may_draft_ahead(verifier, draft_worker, drafter, state)):
        excluded = Mode.AHEAD
    elif state.policy.draft_ahead == "always" or session.head is not None:  # waiting would hold up the head too
        excluded = Mode.WAITING
    modes = tuple(mode for mode in state.policy.modes if mode is not excluded)
    return state.modes[verifier].choice(drafter, modes)


def _can_use_trees(session: Session, drafter: DrafterInfo, state: RoundsState) -> bool:
    if not drafter.drafts_ahead or drafter.needs_features or session.spec.sampling.rejects:
        return False
    return min(state.policy.credit, state.model_of(session).max_credit) > 1


def _may_draft_ahead(verifier: str, draft_worker: str, drafter: DrafterInfo, state: RoundsState) -> bool:
    setting = state.policy.draft_ahead
    if setting == "never" and drafter.model_id not in {*LOOKUP_MODELS, PREDICTION}:
        return False
    return setting == "always" or not state.workers.share_processor(verifier, draft_worker)
