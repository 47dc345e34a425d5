"""Conversions of the messages between routers and draft workers (draft.proto)."""

from __future__ import annotations

from collections.abc import Iterable

from paceline.types.errors import InvalidRequest
from paceline.types.messages import DraftResult, DraftTask, Proposal, Resync
from paceline.types.wire.common import (
    check_protocol,
    from_distributions,
    from_fence,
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
from paceline.types.workers import DrafterInfo, DraftInfo
from paceline.v1 import draft_pb2


def to_draft_batch(router_id: str, tasks: Iterable[DraftTask]) -> draft_pb2.DraftBatch:
    batch = draft_pb2.DraftBatch(router_id=router_id)
    add = batch.tasks.add
    for task in tasks:
        to_draft_task(task, add())
    return batch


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
    )


def to_draft_result(result: DraftResult) -> draft_pb2.DraftResult:
    message = draft_pb2.DraftResult()
    outcome = result.outcome
    to_fence(result.fence, message.fence)
    to_timing(result.timing, message.timing)
    if isinstance(outcome, Resync):
        message.resync.CopyFrom(to_resync(outcome))
        return message
    proposal = message.proposal
    proposal.drafter = outcome.drafter
    proposal.proposer_model_id = outcome.proposer_model_id
    proposal.tokens.extend(outcome.tokens)
    proposal.confidence.extend(outcome.confidence)
    if outcome.distributions:
        proposal.distributions.extend(to_distributions(outcome.distributions))
    return message


def from_draft_result(message: draft_pb2.DraftResult) -> DraftResult:
    kind = message.WhichOneof("outcome")
    require(kind is not None, "outcome", "a proposal or a resync", kind)
    outcome = from_resync(message.resync) if kind == "resync" else _proposal(message.proposal)
    return DraftResult(from_fence(message.fence), outcome, from_timing(message.timing))


def _proposal(message: draft_pb2.DraftProposal) -> Proposal:
    tokens = tuple(message.tokens[:])
    confidence = tuple(message.confidence[:])
    if confidence and len(confidence) != len(tokens):
        expected = f"{len(tokens)} values, one per token, or none"
        raise InvalidRequest("proposal.confidence", expected=expected, got=len(confidence))
    if confidence and not all(0 <= value <= 1 for value in confidence):
        raise InvalidRequest("proposal.confidence", expected="numbers from 0 to 1", got=confidence)
    distributions = from_distributions(message.distributions, tokens)
    return Proposal(tokens, message.drafter, message.proposer_model_id, confidence, distributions)


def from_draft_description(message: draft_pb2.DraftDescription) -> DraftInfo:
    """Raises Unsupported if the worker speaks another protocol."""
    check_protocol(message.protocol_version)
    return DraftInfo(
        **select(message, ("incarnation", "sampler_version", "fallback_drafter")),
        **select(message.limits, ("max_sessions", "max_draft_tokens")),
        drafters=tuple(
            DrafterInfo(
                drafter.name,
                drafter.model.tokenizer_fingerprint,
                drafter.needs_features,
                drafter.projector,
                drafter.model.model_id,
                drafter.model.fingerprint,
                from_vocabulary(drafter.model.vocabulary),
            )
            for drafter in message.drafters
        ),
        default_drafter=message.preferred_drafter or message.default_drafter,
    )
