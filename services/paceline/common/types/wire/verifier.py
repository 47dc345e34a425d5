"""Conversions of the messages between routers and verifiers (verifier.proto)."""

from collections.abc import Iterable
from operator import attrgetter
from typing import Any

from paceline.common.types.capabilities import DECLARED_OPTIONS, Capabilities
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.images import TEXT_ONLY, ImageSupport
from paceline.common.types.messages import (
    Proposal,
    Proposer,
    Resync,
    StepReport,
    TokenSource,
    Verdict,
    VerifyResult,
    VerifyTask,
    are_valid_sources,
)
from paceline.common.types.wire.common import (
    EncodedLogprobs,
    check_protocol,
    from_confidence,
    from_distributions,
    from_fence,
    from_finish,
    from_logprobs,
    from_resources,
    from_resync,
    from_timing,
    from_trace,
    from_vocabulary,
    require,
    scalar_fields,
    select,
    to_distributions,
    to_fence,
    to_finish,
    to_logprobs,
    to_resync,
    to_timing,
    to_trace,
)
from paceline.common.types.wire.features import from_feed, to_feed
from paceline.common.types.workers import CacheTier, CacheUsage, HeadInfo, TierCapacity, VerifierInfo
from paceline.v1 import common_pb2, verifier_pb2

_SOURCES = {int(source): source for source in TokenSource}
_VERDICT_FIELDS = scalar_fields(verifier_pb2.Verdict)
_MODEL_FIELDS = ("model_id", "fingerprint", "numerics_class", "vocab_size", "context_length", "tokenizer_fingerprint")
_CAPABILITY_FIELDS = ("engine", "identical_text", "drafts_in_prefill")
_IMAGE_FIELDS = scalar_fields(verifier_pb2.ImageSupport)
# A router of release 0.6.0 sends requests with these only to a verifier that declares them.
_OPTIONS_OF_0_6 = (
    "cache_salt",
    "grammar.forced_token_ids",
    "include_stop_str_in_output",
    "skip_special_tokens",
    "stop.special_tokens",
)
_step_values = attrgetter(*StepReport.__match_args__[:-1])  # in constructor order, without the curve


def to_verify_task(task: VerifyTask, into: verifier_pb2.VerifyTask | None = None) -> verifier_pb2.VerifyTask:
    message = into or verifier_pb2.VerifyTask()
    proposal = task.proposal
    to_fence(task.fence, message.fence)
    message.draft_tokens.extend(proposal.tokens)
    message.drafter = proposal.drafter
    message.proposer_model_id = proposal.proposer_model_id
    message.features_later = task.features_later
    message.max_head_drafts = task.max_head_drafts
    message.takes_columns = True
    message.max_lookup_drafts = task.max_lookup_drafts
    if task.credit > 1 or task.is_update:
        message.credit, message.is_update, message.round_spans = task.credit, task.is_update, task.round_spans
    if task.trimmable:
        message.confidence.extend(proposal.confidence)
    if proposal.distributions:
        message.distributions.extend(to_distributions(proposal.distributions))
    if trace := to_trace(task.trace):
        message.trace.CopyFrom(trace)
    if feed := to_feed(task.feed):
        message.feed.CopyFrom(feed)
    return message


def from_verify_task(message: verifier_pb2.VerifyTask) -> VerifyTask:
    tokens = tuple(message.draft_tokens[:])
    distributions = from_distributions(message.distributions, tokens)
    confidence = from_confidence(message.confidence, tokens, "confidence")
    proposal = Proposal(tokens, message.drafter, message.proposer_model_id, confidence, distributions)
    return VerifyTask(
        from_fence(message.fence),
        proposal,
        from_trace(message.trace),
        from_feed(message.feed),
        message.features_later,
        bool(confidence),
        message.credit or 1,
        message.is_update,
        message.round_spans,
        message.max_head_drafts,
        message.max_lookup_drafts,
    )


def to_verify_result(result: VerifyResult) -> verifier_pb2.VerifyResult:
    message = verifier_pb2.VerifyResult()
    outcome = result.outcome
    to_fence(result.fence, message.fence)
    to_timing(result.timing, message.timing)
    if isinstance(outcome, Resync):
        message.resync.CopyFrom(to_resync(outcome))
        return message
    message.continues = result.continues
    verdict = message.verdict
    for name in _VERDICT_FIELDS:
        setattr(verdict, name, getattr(outcome, name))
    verdict.tokens.extend(outcome.tokens)
    verdict.sources.extend(outcome.sources)  # type: ignore[arg-type]
    if outcome.tree_id:
        verdict.proposer.drafter = outcome.proposer.drafter
        verdict.proposer.model_id = outcome.proposer.model_id
    if outcome.finish:
        verdict.finish.CopyFrom(to_finish(outcome.finish))
    if outcome.logprobs or outcome.prompt_logprobs:
        verdict.logprobs.extend(to_logprobs(outcome.logprobs))
        verdict.prompt_logprobs.extend(to_logprobs(outcome.prompt_logprobs))
    return message


def from_verify_result(message: verifier_pb2.VerifyResult) -> VerifyResult:
    kind = message.WhichOneof("outcome")
    require(kind is not None, "outcome", "a verdict or a resync", kind)
    outcome = from_resync(message.resync) if kind == "resync" else _verdict(message.verdict)
    fence = from_fence(message.fence, needs_digest=message.verdict.HasField("finish"))
    return VerifyResult(fence, outcome, from_timing(message.timing), message.continues)


def _verdict(message: verifier_pb2.Verdict) -> Verdict:
    tokens = tuple(message.tokens[:])
    sources = tuple(map(_SOURCES.get, message.sources[:]))
    count = len(tokens)
    logprobs = message.logprobs
    if (
        None in sources
        or len(sources) != count
        or not are_valid_sources(message.sources[:])
        or message.accepted > message.verify_len
        or len(logprobs) not in (0, count)
    ):
        raise _verdict_error(message)
    return Verdict(
        tokens=tokens,
        sources=sources,  # type: ignore[arg-type]  # None was excluded above
        finish=from_finish(message.finish) if message.HasField("finish") else None,
        logprobs=from_logprobs(logprobs),
        prompt_logprobs=EncodedLogprobs(message.prompt_logprobs) if message.prompt_logprobs else (),
        proposer=Proposer(message.proposer.drafter, message.proposer.model_id),
        **{name: getattr(message, name) for name in _VERDICT_FIELDS},
    )


def _verdict_error(message: verifier_pb2.Verdict) -> InvalidRequest:
    count = len(message.tokens)
    sources = list(message.sources)
    if len(sources) != count:
        return InvalidRequest("verdict.sources", expected=f"{count}, one per token", got=len(sources))
    if message.accepted > message.verify_len:
        expected = f"at most verify_len, {message.verify_len}"
        return InvalidRequest("verdict.accepted", expected=expected, got=message.accepted)
    if len(message.logprobs) not in (0, count):
        return InvalidRequest(
            "verdict.logprobs", expected=f"{count}, one per token, or none", got=len(message.logprobs)
        )
    return InvalidRequest("verdict.sources", expected="known ones, accepted before the last", got=sources)


def to_step(report: StepReport) -> verifier_pb2.StepReport:
    return verifier_pb2.StepReport(
        step_id=report.step_id,
        sessions=report.sessions,
        tokens=report.tokens,
        duration_us=report.duration_us,
        waiting=report.waiting,
        preemptions=report.preemptions,
        recomputed_tokens=report.recomputed_tokens,
        ended_us=report.ended_us,
        draft_round_trip_us=report.draft_round_trip_us,
        cost_curve=[common_pb2.CostPoint(tokens=rows, seconds=seconds) for rows, seconds in report.cost_curve],
    )


def from_step(message: verifier_pb2.StepReport) -> StepReport:
    curve = tuple((point.tokens, point.seconds) for point in message.cost_curve)
    values: tuple[Any, ...] = (*_step_values(message), curve)
    return StepReport(*values)


def to_cache(tiers: Iterable[CacheTier]) -> verifier_pb2.VerifyBatchResult:
    return verifier_pb2.VerifyBatchResult(
        cache=[verifier_pb2.CacheTier(name=tier.name, place=tier.place, trouble=tier.trouble) for tier in tiers]
    )


def from_cache(message: verifier_pb2.VerifyBatchResult) -> tuple[CacheTier, ...]:
    return tuple(CacheTier(tier.name, tier.place, tier.trouble) for tier in message.cache)


def to_cache_usage(usage: CacheUsage) -> verifier_pb2.CacheUsage:
    capacities = [
        verifier_pb2.TierCapacity(tier=one.tier, store_id=one.store_id, tokens=one.tokens) for one in usage.capacities
    ]
    return verifier_pb2.CacheUsage(
        capacities=capacities, prompt_tokens=usage.prompt_tokens, redis_read_cost=usage.redis_read_cost
    )


def from_cache_usage(message: verifier_pb2.CacheUsage) -> CacheUsage:
    capacities = tuple(TierCapacity(one.tier, one.store_id, one.tokens) for one in message.capacities)
    return CacheUsage(capacities, dict(message.prompt_tokens), message.redis_read_cost)


def to_capabilities(capabilities: Capabilities) -> verifier_pb2.Capabilities:
    return verifier_pb2.Capabilities(
        **select(capabilities, _CAPABILITY_FIELDS),
        unsupported_options=sorted(capabilities.unsupported_options),
        declared_options=sorted((*_OPTIONS_OF_0_6, *DECLARED_OPTIONS - capabilities.unsupported_options)),
    )


def from_capabilities(message: verifier_pb2.Capabilities) -> Capabilities:
    return Capabilities(
        **select(message, _CAPABILITY_FIELDS),
        unsupported_options=frozenset(message.unsupported_options)
        | DECLARED_OPTIONS.difference(message.declared_options),
    )


def from_verifier_description(message: verifier_pb2.VerifierDescription) -> VerifierInfo:
    """Raises Unsupported if the worker speaks another protocol."""
    check_protocol(message.protocol_version, takes_columns=message.takes_columns)
    model = message.model
    return VerifierInfo(
        **select(message, ("incarnation", "sampler_version", "codec_fingerprint", "max_credit")),
        **select(model, _MODEL_FIELDS),
        **select(message.limits, ("max_sessions", "max_draft_tokens", "kv_tokens")),
        eos_token_ids=tuple(model.eos_token_ids),
        cost_curve=tuple((point.tokens, point.seconds) for point in message.cost_curve),
        projectors=tuple(message.projectors),
        vocabulary=from_vocabulary(model.vocabulary),
        capabilities=from_capabilities(message.capabilities),
        resources=from_resources(message.resources),
        images=ImageSupport(**select(message.images, _IMAGE_FIELDS)) if message.HasField("images") else None,
        text_only_reason=message.text_only_reason or TEXT_ONLY,
        head=HeadInfo(message.head.model_id, message.head.fingerprint) if message.HasField("head") else None,
    )
