"""A round's draft request: whether to make one, its limits and prices, and which part of the response is usable."""

from dataclasses import replace

from paceline.common.types.messages import EMPTY_PROPOSAL, DraftTask, Proposal, VerifierLoad
from paceline.router.rounds.drafts.prefill import verifier_load
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.sessions.lease import Lease
from paceline.router.rounds.sessions.session import Session
from paceline.router.rounds.workers.cohorts import Cohorts
from paceline.router.rounds.workers.table import KnownDraftWorker, Workers
from paceline.speculation.pricing import FREE, Prices

DRAFT_BUDGET_FRACTION = 0.8  # of the draft deadline, so that a drafter using its whole budget is still on time
RENEW_AHEAD_S = 0.5  # a renewal updates the prices, checks the worker's text, and shows that the worker is alive


def request_ahead(
    session: Session, cohorts: Cohorts, workers: Workers, policy: RoundPolicy, now: float
) -> DraftTask | None:
    """Return the task that starts or renews drafting ahead, if one is due."""
    lease, slot, pricing = session.draft, session.slot, session.pricing
    if lease is None or pricing is None or not lease.incarnation:
        return None
    if not session.rounds_on_verifier or now < slot.renew_ahead_at:
        return None
    lengths = _max_draft_tokens(session, lease, workers.draft_workers[lease.worker], policy)
    renew_at = (now // RENEW_AHEAD_S + 1) * RENEW_AHEAD_S  # the same for all sessions, so that they share a message
    slot.draft_ahead(session.round_id, renew_at)
    pricing.average_ahead_rounds()
    task = _task(session, lease, lengths, pricing.prices(cohorts.costs))
    slot.call.start(task.fence, now, cohorts.draft_deadline_s)
    return replace(task, tree_interval_us=max(1, int(cohorts.step_s(len(cohorts)) * 1e6)))


def cancel_ahead(session: Session, lease: Lease) -> DraftTask:
    """Return a request for zero draft tokens, which makes the worker stop drafting ahead for the session."""
    return _task(session, lease, (0, 0), FREE)


def request_drafts(
    session: Session, cohorts: Cohorts, workers: Workers, policy: RoundPolicy, now: float
) -> DraftTask | None:
    """Return the task that requests a proposal, if one is due. The round waits unless the worker has been late."""
    lease, slot, pricing = session.draft, session.slot, session.pricing
    worker = workers.draft_workers.get(lease.worker) if lease is not None and lease.incarnation else None
    if lease is None or worker is None or pricing is None:
        return None
    is_auto = session.is_auto
    if session.rounds_on_verifier == 0 and (is_auto or not session.model.capabilities.drafts_in_prefill):
        return None  # the step is a prefill, which a draft could only delay
    if not slot.call.may_start(now):
        return None
    max_tokens, max_lookup_tokens = _max_draft_tokens(session, lease, worker, policy)
    waits = slot.call.on_time and worker.breaker.closed
    prices = FREE
    if is_auto:  # a fixed K is drafted whatever it costs
        prices = pricing.prices(cohorts.costs)
        max_tokens = pricing.draft_length(max_tokens, prices)
    if waits and session.on_credit:  # the round has begun
        return None
    timeout_s = cohorts.draft_deadline_s
    if not max_tokens or not worker.breaker.allows(session.session_id, now, timeout_s):
        return None
    if waits:
        slot.await_proposal()
    task = _task(
        session,
        lease,
        (max_tokens, max_lookup_tokens),
        prices,
        deadline_s=timeout_s * DRAFT_BUDGET_FRACTION,
        load=verifier_load(session, lease, cohorts, workers) if is_auto else None,
    )
    slot.call.start(task.fence, now, timeout_s, max(max_tokens, max_lookup_tokens))
    return task


def _task(
    session: Session,
    lease: Lease,
    lengths: tuple[int, int],
    prices: Prices,
    *,
    deadline_s: float = 0.0,
    load: VerifierLoad | None = None,
) -> DraftTask:
    max_tokens, max_lookup_tokens = lengths
    rows_us = tuple(int(row_s * 1e6) for row_s in prices.rows_s)
    return DraftTask(
        fence=session.fence(lease),
        appended=tuple(session.tokens[lease.num_synced_tokens :]),
        append_from=lease.num_synced_tokens,
        max_draft_tokens=max_tokens,
        max_lookup_tokens=max_lookup_tokens,
        deadline_us=int(deadline_s * 1e6),
        token_us=int(prices.token_s * 1e6),
        row_us=sum(rows_us) // len(rows_us),
        rows_us=rows_us,
        proposer_limits=lease.limits.by_proposer,
        trace=session.trace,
        load=load,
    )


def usable_proposal(session: Session, lease: Lease, proposal: Proposal) -> Proposal:
    """Cut a proposal to the vocabulary and the guardrails' limits.

    In ``auto`` mode, ensure that it has confidences, and drop it if the verifier's head would do better.
    """
    if len(proposal.tokens) > session.slot.call.max_tokens:
        return EMPTY_PROPOSAL
    proposal = truncate_to_vocab(proposal, session.model.vocab_size)
    if len(proposal.tokens) > lease.limits.max_k:  # a guardrail has lowered it since the request
        proposal = proposal.prefix(lease.limits.max_k)
    for model_id, max_k in lease.limits.by_proposer:  # likewise
        if model_id == proposal.proposer_model_id:
            proposal = proposal.prefix(max_k)
    if session.pricing is None or not session.is_auto:
        return proposal
    proposal = session.pricing.with_confidences(proposal, session.tokens)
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
    max_lookup_tokens = min(policy.max_lookup_tokens, step_limit)
    return min(policy.default_draft_tokens, step_limit), max_lookup_tokens if has_lookups else 0
