"""Conversions of the messages between routers and draft workers (draft.proto)."""

from paceline.common.types.messages import DraftResult, DraftTask, Proposal, Resync, VerifierLoad
from paceline.common.types.wire.common import (
    check_protocol,
    from_confidence,
    from_distributions,
    from_fence,
    from_resources,
    from_resync,
    from_timing,
    from_trace,
    from_vocabulary,
    require,
    select,
    to_distributions,
    to_fence,
    to_resync,
    to_timing,
    to_trace,
)
from paceline.common.types.workers import DrafterInfo, DraftInfo
from paceline.v1 import draft_pb2


def to_draft_task(task: DraftTask, into: draft_pb2.DraftTask | None = None) -> draft_pb2.DraftTask:
    message = into or draft_pb2.DraftTask()
    to_fence(task.fence, message.fence)
    message.appended.extend(task.appended)
    message.append_from = task.append_from
    message.max_draft_tokens = task.max_draft_tokens
    message.deadline_us = task.deadline_us
    message.token_us = task.token_us
    message.row_us = task.row_us
    message.rows_us.extend(task.rows_us)
    message.max_lookup_tokens = task.max_lookup_tokens
    message.tree_interval_us = task.tree_interval_us
    if (load := task.load) is not None:
        _to_load(load, message.load)
    for model_id, max_draft_tokens in task.proposer_limits:
        message.proposer_limits.add(model_id=model_id, max_draft_tokens=max_draft_tokens)
    if trace := to_trace(task.trace):
        message.trace.CopyFrom(trace)
    return message


def from_draft_task(message: draft_pb2.DraftTask) -> DraftTask:
    limits = message.proposer_limits
    return DraftTask(
        fence=from_fence(message.fence),
        appended=tuple(message.appended[:]),
        append_from=message.append_from,
        max_draft_tokens=message.max_draft_tokens,
        deadline_us=message.deadline_us,
        token_us=message.token_us,
        row_us=message.row_us,
        rows_us=tuple(message.rows_us[:]),
        proposer_limits=tuple((limit.model_id, limit.max_draft_tokens) for limit in limits) if limits else (),
        trace=from_trace(message.trace),
        load=_from_load(message.load) if message.HasField("load") else None,
        max_lookup_tokens=message.max_lookup_tokens,
        tree_interval_us=message.tree_interval_us,
    )


def _to_load(load: VerifierLoad, into: draft_pb2.VerifierLoad) -> None:
    into.batch_size = load.batch_size
    into.plain_token_us = load.plain_token_us
    into.shares_processor = load.shares_processor
    into.prefill_wait_us = load.prefill_wait_us


def _from_load(message: draft_pb2.VerifierLoad) -> VerifierLoad:
    return VerifierLoad(message.batch_size, message.plain_token_us, message.shares_processor, message.prefill_wait_us)


def to_draft_result(result: DraftResult) -> draft_pb2.DraftResult:
    message = draft_pb2.DraftResult(prefill_us=result.prefill_us, prefill_deferred=result.prefill_deferred)
    outcome = result.outcome
    to_fence(result.fence, message.fence)
    to_timing(result.timing, message.timing)
    if isinstance(outcome, Resync):
        message.resync.CopyFrom(to_resync(outcome))
    else:
        _to_proposal(outcome, message.proposal)
    return message


def _to_proposal(proposal: Proposal, into: draft_pb2.DraftProposal) -> None:
    into.drafter = proposal.drafter
    into.proposer_model_id = proposal.proposer_model_id
    into.tokens.extend(proposal.tokens)
    into.confidence.extend(proposal.confidence)
    if proposal.distributions:
        into.distributions.extend(to_distributions(proposal.distributions))


def from_draft_result(message: draft_pb2.DraftResult) -> DraftResult:
    kind = message.WhichOneof("outcome")
    require(kind in {"proposal", "resync"}, "outcome", "a proposal or a resync", kind)
    outcome = _from_proposal(message.proposal) if kind == "proposal" else from_resync(message.resync)
    fence, timing = from_fence(message.fence), from_timing(message.timing)
    return DraftResult(fence, outcome, timing, message.prefill_us, message.prefill_deferred)


def _from_proposal(message: draft_pb2.DraftProposal) -> Proposal:
    tokens = tuple(message.tokens[:])
    confidence = from_confidence(message.confidence, tokens, "proposal.confidence")
    distributions = from_distributions(message.distributions, tokens)
    return Proposal(tokens, message.drafter, message.proposer_model_id, confidence, distributions)


def from_drafter(message: draft_pb2.DrafterDescription, *, is_learned: bool = False) -> DrafterInfo:
    return DrafterInfo(
        **select(message, ("name", "needs_features", "projector")),
        **select(message.model, ("tokenizer_fingerprint", "model_id", "fingerprint")),
        vocabulary=from_vocabulary(message.model.vocabulary),
        drafts_ahead=message.grows_trees,
        is_learned=is_learned,
    )


def from_draft_description(message: draft_pb2.DraftDescription) -> DraftInfo:
    """Raises Unsupported if the worker speaks another protocol."""
    check_protocol(message.protocol_version, takes_columns=message.takes_columns)
    return DraftInfo(
        **select(message, ("incarnation", "sampler_version", "fallback_drafter")),
        **select(message.limits, ("max_sessions", "max_draft_tokens")),
        drafters=tuple(map(from_drafter, message.drafters)),
        default_drafter=message.preferred_drafter,
        resources=from_resources(message.resources),
    )
