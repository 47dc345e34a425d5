"""When a draft model may prefill. Whether that pays is up to the model (``speculation.prefill_policy``).

With a processor of its own, it prefills while the target does, unless its drafts are unlikely to be used. On a shared
one, two computations slow each other more than taking turns would. The model then waits until the target has no prompt
left to prefill, and the next round waits for the model.

A request with a fixed K needs drafts from its first round on, so its prefill is never deferred.
"""

from paceline.common.types.messages import VerifierLoad
from paceline.common.types.workers import DrafterInfo
from paceline.router.rounds.drafts.usable_modes import mode_choice
from paceline.router.rounds.sessions.lease import Lease
from paceline.router.rounds.sessions.session import Session
from paceline.router.rounds.shared_state import RoundsState
from paceline.router.rounds.workers.cohorts import Cohorts
from paceline.router.rounds.workers.table import Workers
from paceline.speculation.controller import Mode

SOLO_WAIT_DEADLINES = 4.0  # draft deadlines that a round may wait for a prefill if it delays no other request; else 1
MAX_UNSYNCED_TOKENS = 16  # after more tokens without a draft request, the model may have to catch up


def defers_prefill(session: Session, draft_worker: str, drafter: DrafterInfo, state: RoundsState) -> bool:
    """Whether a new draft lease must not start its prefill at once."""
    if not session.is_auto:
        return False
    if session.verifier is None or state.workers.share_processor(session.verifier.worker, draft_worker):
        return True
    return mode_choice(session, draft_worker, drafter, state).mode is Mode.PLAIN


def verifier_load(session: Session, lease: Lease, cohorts: Cohorts, workers: Workers) -> VerifierLoad:
    """Describe the load for a draft request in ``auto`` mode."""
    assert session.verifier is not None, "only sessions that a verifier holds run rounds"
    shared = workers.share_processor(session.verifier.worker, lease.worker)
    maybe_behind = lease.prefill_deferred or len(session.tokens) - lease.num_synced_tokens > MAX_UNSYNCED_TOKENS
    wait_s = 0.0
    if shared and maybe_behind and session.slot.is_awaited and not cohorts.has_other_prefills(session.session_id):
        wait_s = cohorts.draft_deadline_s * (SOLO_WAIT_DEADLINES if len(cohorts) == 1 else 1)
    costs = cohorts.costs
    return VerifierLoad(round(costs.batch_size), int(costs.plain.token_s * 1e6), shared, int(wait_s * 1e6))
