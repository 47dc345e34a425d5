"""A round's draft request: whether to make one, its limits and prices, and which part of the response is usable."""

from __future__ import annotations

from paceline.router.rounds.cohorts import Cohorts
from paceline.router.rounds.draft_prefill import verifier_load
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.session import Lease, Session
from paceline.router.rounds.workers import KnownDraftWorker, Workers
from paceline.speculation.ahead import MAX_AHEAD_BATCH
from paceline.speculation.controller import SpeculationController, probe_interval
from paceline.speculation.late_draft import MAX_STREAMED_TOKENS
from paceline.speculation.pricing import FREE
from paceline.types.messages import EMPTY_PROPOSAL, DraftTask, Proposal

DRAFT_BUDGET_FRACTION = 0.8  # of the draft deadline, so that a drafter using its whole budget is still on time


def request_drafts(
    session: Session, cohorts: Cohorts, workers: Workers, policy: RoundPolicy, now: float
) -> DraftTask | None:
    """Return the task for the session's draft worker, if drafts are enabled and worthwhile.

    Sets the session's ``num_requested_tokens`` if the round waits for the result, and its ``proposal`` if a candidate
    already provides that. A round on credit has begun, so it cannot wait.
    """
    lease, pending, controller = session.draft, session.pending_draft, session.controller
    worker = workers.draft_workers.get(lease.worker) if lease is not None and lease.incarnation else None
    if lease is None or worker is None or controller is None:
        return None
    ahead, candidate = lease.candidates.take(session.tokens)
    is_auto = session.is_auto
    if session.rounds_on_verifier == 0 and (is_auto or not session.model.capabilities.drafts_in_prefill):
        return None  # the step is a prefill, which a draft could only delay
    if not pending.may_start(now) or (is_auto and cohorts.costs.compute_bound):
        return None
    max_tokens, max_lookup_tokens = _max_draft_tokens(session, lease, worker, policy)
    waits, prices = pending.on_time and worker.breaker.closed, FREE
    if is_auto:  # a fixed K is drafted whatever it costs
        controller.update_load(cohorts.costs.batch_size)
        _retry_at_prediction(session, controller)
        prices = controller.prices(cohorts.costs)
        waits = waits and controller.speculates
        num_tokens = controller.next_round(max_tokens, prices)
        if controller.uses_late_drafts and not waits:
            num_tokens = controller.draft_length(max_tokens, prices) if _take_late_turn(session, cohorts, now) else 0
            prices = prices.for_batch(cohorts.costs.batch_size)
        max_tokens = num_tokens
    timeout_s = cohorts.draft_deadline_s
    if not max_tokens or (waits and session.on_credit) or not worker.breaker.allows(session.session_id, now, timeout_s):
        return None
    fence = session.fence(lease)
    max_streamed_tokens = 0 if waits or not controller.streams else min(MAX_STREAMED_TOKENS, lease.limits.max_k)
    pending.max_tokens = max(max_tokens, max_lookup_tokens, max_streamed_tokens)
    ahead_us = 0
    if waits:
        session.num_requested_tokens = pending.max_tokens
        session.ahead, session.late_draft = ahead, None
        if ahead_us := _ahead_us(session, lease, cohorts, workers, policy):
            lease.candidates.expect(fence)
    else:  # a probe needs a response
        candidate = None
    if candidate is None:
        pending.start(fence, now, timeout_s)
    else:
        session.proposal = usable_proposal(session, lease, candidate.proposal.prefix(pending.max_tokens))
        session.hidden_draft_us = candidate.draft_us
    rows_us = tuple(int(row_s * 1e6) for row_s in prices.rows_s)
    return DraftTask(
        fence=fence,
        appended=tuple(session.tokens[lease.num_synced_tokens :]),
        append_from=lease.num_synced_tokens,
        max_draft_tokens=max_tokens,
        max_lookup_tokens=max_lookup_tokens,
        max_streamed_tokens=max_streamed_tokens,
        deadline_us=int(timeout_s * DRAFT_BUDGET_FRACTION * 1e6),
        token_us=int(prices.token_s * 1e6),
        row_us=sum(rows_us) // len(rows_us),
        rows_us=rows_us,
        proposer_limits=lease.limits.by_proposer,
        trace=session.trace,
        load=verifier_load(session, lease, cohorts, workers) if is_auto else None,
        ahead_us=ahead_us,
        used_candidate=candidate is not None,
        max_leaves=policy.max_draft_leaves if is_auto and waits and _verifies_trees(session) else 0,
    )


def _take_late_turn(session: Session, cohorts: Cohorts, now: float) -> bool:
    """Whether to request a late draft now. A session has one at a time."""
    if session.round_id < session.next_draft_round or session.late_draft or session.pending_draft.is_outstanding(now):
        return False
    session.next_draft_round = session.round_id + probe_interval(cohorts.costs)
    return True


def usable_proposal(session: Session, lease: Lease, proposal: Proposal, position: int | None = None) -> Proposal:
    """Cut a proposal to the vocabulary and the guardrails' limits.

    In ``auto`` mode, ensure that it has confidences, and drop it if the verifier's head would do better.
    """
    if len(proposal.tokens) > session.pending_draft.max_tokens:
        return EMPTY_PROPOSAL
    proposal = truncate_to_vocab(proposal, session.model.vocab_size)
    for model_id, max_k in lease.limits.by_proposer:  # an older worker ignores these limits
        if model_id == proposal.proposer_model_id:
            proposal = proposal.prefix(max_k)
    if session.controller is None or not session.is_auto:
        return proposal
    proposal = session.controller.with_confidences(proposal, session.tokens, position)
    if session.head is not None and session.head.beats(proposal.confidence[: session.model.max_draft_tokens]):
        return EMPTY_PROPOSAL
    return proposal


def truncate_to_vocab(proposal: Proposal, vocab_size: int) -> Proposal:
    """Cut a proposal before the first token id outside the target's vocabulary.

    Proposals with distributions are left intact: truncating by token value would bias rejection sampling, and the
    target rejects such a token anyway.
    """
    if proposal.distributions or max(proposal.tokens, default=0) < vocab_size:
        return proposal
    keep = next(index for index, token in enumerate(proposal.tokens) if token >= vocab_size)
    return proposal.prefix(keep)


def _max_draft_tokens(session: Session, lease: Lease, worker: KnownDraftWorker, policy: RoundPolicy) -> tuple[int, int]:
    """Return the requested draft length, and that of confident lookups or 0.

    Both are capped by ``max_tokens``, the context length, the guardrails and both workers' limits.
    """
    model = session.model
    remaining = min(session.max_seq_len, model.context_length) - len(session.tokens) - 1  # for the bonus token
    max_k = lease.limits.max_k
    limit = max(0, min(max_k, remaining, worker.info.max_draft_tokens or max_k))
    step_limit = min(limit, model.max_draft_tokens or limit)
    if (requested := session.spec.speculation.max_draft_tokens) is not None:
        return min(requested, step_limit), 0
    has_lookups = lease.drafter is not None and worker.info.has_lookups(lease.drafter)
    # The text overtakes much of one step's worth of late drafts before they arrive.
    max_lookup_tokens = min(policy.max_lookup_tokens, limit if session.on_credit else step_limit)
    return min(policy.default_draft_tokens, step_limit), max_lookup_tokens if has_lookups else 0


def _retry_at_prediction(session: Session, controller: SpeculationController) -> None:
    watch = session.prediction_watch
    if watch is not None and not controller.speculates and watch.reached(session.tokens):
        controller.retry()


def _verifies_trees(session: Session) -> bool:
    return session.model.capabilities.tree_drafts and session.spec.sampling.relaxed_acceptance is None


def _ahead_us(session: Session, lease: Lease, cohorts: Cohorts, workers: Workers, policy: RoundPolicy) -> int:
    """Return the time that the draft worker may spend on the next round, or 0."""
    if lease.drafter is None or not lease.drafter.drafts_ahead or lease.limits.model_disabled:
        return 0
    batch_size = cohorts.costs.batch_size
    if batch_size > MAX_AHEAD_BATCH or session.verifier is None or session.spec.sampling.rejects:
        return 0
    if not workers.may_draft_ahead(policy.draft_ahead, session.verifier.worker, lease.worker):
        return 0
    return int(cohorts.short_step_s(batch_size) * 1e6)  # the round trips to both workers cancel out
