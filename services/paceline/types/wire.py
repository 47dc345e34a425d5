"""Conversions between protobuf messages and the shared types.

``from_*`` functions raise InvalidRequest, naming the field, if a message breaks an invariant. Per-round messages are
optimised: they are written field by field ``into`` their batch, because protobuf constructors copy their arguments;
repeated fields are read by slicing, three times faster than iterating; error text is formatted only on failure.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from typing import TypeVar

from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.features import FeatureChunk, FeatureWant, Feed
from paceline.types.messages import (
    DIGEST_BYTES,
    MAX_SUPPORT,
    NO_TRACE,
    PROTOCOL_VERSION,
    DraftResult,
    DraftTask,
    Fence,
    Finish,
    FinishReason,
    Proposal,
    Resync,
    ResyncReason,
    SessionOpen,
    SparseDistribution,
    StepReport,
    Timing,
    TokenLogprobs,
    TokenSource,
    Trace,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.types.params import Grammar, GrammarKind, SamplingParams, VerificationMode
from paceline.types.vocabulary import VocabularyDigest
from paceline.types.workers import CacheTier, DrafterInfo, DraftInfo, VerifierInfo
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import verifier_pb2 as verifier

EnumT = TypeVar("EnumT", bound=IntEnum)

SUM_TOLERANCE = 1e-3
_SOURCES = {int(source): source for source in TokenSource}

# Sampling options that are a single optional value in both forms.
SAMPLING_FIELDS = (
    "temperature",
    "top_k",
    "top_p",
    "min_p",
    "seed",
    "max_tokens",
    "ignore_eos",
    "repetition_penalty",
    "presence_penalty",
    "frequency_penalty",
    "min_tokens",
    "logprobs",
    "prompt_logprobs",
    "relaxed_acceptance",
)

# Verdict fields that are plain values in both forms. The names are interned for faster lookup.
_VERDICT_FIELDS = tuple(
    sys.intern(field.name)
    for field in verifier.Verdict.DESCRIPTOR.fields
    if not field.is_repeated and field.message_type is None
)


def member(kind: type[EnumT], value: int, field: str) -> EnumT:
    """Convert a field's value to an enum member. Raises InvalidRequest."""
    try:
        return kind(value)
    except ValueError as error:
        expected = "one of " + ", ".join(f"{member.value} ({member.name.lower()})" for member in kind)
        raise InvalidRequest(field, expected=expected, got=value) from error


def require(condition: bool, field: str, expected: str, got: object) -> None:
    """Raise InvalidRequest unless the condition holds."""
    if not condition:
        raise InvalidRequest(field, expected=expected, got=got)


def to_sampling(params: SamplingParams) -> common.SamplingOptions:
    return common.SamplingOptions(
        **{name: getattr(params, name) for name in SAMPLING_FIELDS},
        stop=params.stop,
        stop_token_ids=params.stop_token_ids,
        logit_bias=dict(params.logit_bias),
        bad_words=[common.TokenSequence(ids=word) for word in params.bad_words],
        grammar=to_grammar(params.grammar),
        verification_mode=int(params.verification_mode),  # type: ignore[arg-type]
    )


def from_sampling(message: common.SamplingOptions) -> SamplingParams:
    """Convert sampling options. Unset fields keep the SamplingParams defaults."""
    given = {name: getattr(message, name) for name in SAMPLING_FIELDS if message.HasField(name)}
    mode = message.verification_mode
    return SamplingParams(
        **given,
        stop=tuple(message.stop),
        stop_token_ids=tuple(message.stop_token_ids),
        logit_bias=biases_of(message.logit_bias),
        bad_words=tuple(tuple(word.ids) for word in message.bad_words),
        grammar=from_grammar(message.grammar),
        verification_mode=member(VerificationMode, mode, "verification_mode") if mode else VerificationMode.AGREEMENT,
    )


def biases_of(biases: Mapping[int, float]) -> tuple[tuple[int, float], ...]:
    """Sort logit biases by token id, because protobuf maps are unordered."""
    return tuple(sorted(biases.items()))


def to_grammar(grammar: Grammar | None) -> common.Grammar | None:
    return None if grammar is None else common.Grammar(**{grammar.kind.value: grammar.source})


def from_grammar(message: common.Grammar) -> Grammar | None:
    kind = message.WhichOneof("kind")
    return None if kind is None else Grammar(GrammarKind(kind), getattr(message, kind))


def to_distributions(distributions: Sequence[SparseDistribution]) -> list[common.SparseDistribution]:
    return [common.SparseDistribution(ids=each.ids, probabilities=each.probabilities) for each in distributions]


def from_distributions(
    messages: Sequence[common.SparseDistribution], tokens: Sequence[int]
) -> tuple[SparseDistribution, ...]:
    """Convert draft distributions, of which there must be one per token or none."""
    if not messages:
        return ()
    require(len(messages) == len(tokens), "distributions", f"{len(tokens)}, one per token, or none", len(messages))
    return tuple(_distribution(message, token) for message, token in zip(messages, tokens, strict=False))


def _distribution(message: common.SparseDistribution, token: int) -> SparseDistribution:
    ids = tuple(message.ids)
    probabilities = tuple(message.probabilities)
    count = len(ids)
    require(0 < count <= MAX_SUPPORT, "distributions.ids", f"1 to {MAX_SUPPORT} tokens", count)
    require(len(set(ids)) == count, "distributions.ids", "each token once", ids)
    require(token in ids, "distributions.ids", f"the token drawn, {token}, among them", ids)
    require(len(probabilities) == count, "distributions.probabilities", f"{count}", len(probabilities))
    proper = all(0 < p <= 1 for p in probabilities) and abs(sum(probabilities) - 1) < SUM_TOLERANCE
    require(proper, "distributions.probabilities", "positive numbers that sum to 1", sum(probabilities))
    return SparseDistribution(ids, probabilities)


def to_logprobs(logprobs: Sequence[TokenLogprobs]) -> list[common.TokenLogprobs]:
    return [
        common.TokenLogprobs(logprob=each.logprob, rank=each.rank, top_ids=each.top_ids, top_logprobs=each.top_logprobs)
        for each in logprobs
    ]


def from_logprobs(messages: Sequence[common.TokenLogprobs]) -> tuple[TokenLogprobs, ...]:
    if not messages:
        return ()
    for message in messages:
        count = len(message.top_ids)
        require(len(message.top_logprobs) == count, "logprobs.top_logprobs", f"{count}", len(message.top_logprobs))
    return tuple(
        TokenLogprobs(each.logprob, each.rank, tuple(each.top_ids), tuple(each.top_logprobs)) for each in messages
    )


# Rounds ---------------------------------------------------------------------------------------------------------------


def to_trace(trace: Trace) -> common.TraceContext | None:
    if not trace.traceparent:
        return None
    return common.TraceContext(traceparent=trace.traceparent, tracestate=trace.tracestate)


def from_trace(message: common.TraceContext) -> Trace:
    return Trace(message.traceparent, message.tracestate) if message.traceparent else NO_TRACE


def to_fence(fence: Fence, into: common.Fence | None = None) -> common.Fence:
    message = into or common.Fence()
    message.session_id = fence.session_id
    message.incarnation = fence.incarnation
    message.lease_epoch = fence.lease_epoch
    message.round_id = fence.round_id
    message.base_len = fence.base_len
    message.prefix_digest = fence.prefix_digest
    return message


def from_fence(message: common.Fence) -> Fence:
    session_id = message.session_id
    digest = message.prefix_digest
    if not session_id:
        raise InvalidRequest("fence.session_id", expected="a session id", got="")
    if len(digest) != DIGEST_BYTES:
        raise InvalidRequest("fence.prefix_digest", expected=f"{DIGEST_BYTES} bytes", got=digest)
    return Fence(session_id, message.incarnation, message.lease_epoch, message.round_id, message.base_len, digest)


def to_open(opening: SessionOpen) -> common.SessionOpen:
    return common.SessionOpen(
        session_id=opening.session_id,
        lease_epoch=opening.lease_epoch,
        router_id=opening.router_id,
        tokens=opening.tokens,
        prompt_len=opening.prompt_len,
        sampling=to_sampling(opening.sampling),
        choice=opening.choice,
        tenant=opening.tenant,
        request_id=opening.request_id,
        drafter=opening.drafter,
        numerics_class=opening.numerics_class,
        trace=to_trace(opening.trace),
        without_continuations=not opening.continuations,
        tokenizer_fingerprint=opening.tokenizer_fingerprint,
    )


def from_open(message: common.SessionOpen) -> SessionOpen:
    count = len(message.tokens)
    require(bool(message.session_id), "session_id", "a session id", "")
    require(0 < message.prompt_len <= count, "prompt_len", f"1 to {count}, the number of tokens", message.prompt_len)
    return SessionOpen(
        session_id=message.session_id,
        lease_epoch=message.lease_epoch,
        router_id=message.router_id,
        tokens=tuple(message.tokens),
        prompt_len=message.prompt_len,
        sampling=from_sampling(message.sampling),
        choice=message.choice,
        tenant=message.tenant,
        request_id=message.request_id,
        drafter=message.drafter,
        numerics_class=message.numerics_class,
        trace=from_trace(message.trace),
        continuations=not message.without_continuations,
        tokenizer_fingerprint=message.tokenizer_fingerprint,
    )


def to_timing(timing: Timing, into: common.Timing | None = None) -> common.Timing:
    message = into or common.Timing()
    message.queue_us = timing.queue_us
    message.step_us = timing.step_us
    message.residence_us = timing.residence_us
    return message


def from_timing(message: common.Timing) -> Timing:
    return Timing(message.queue_us, message.step_us, message.residence_us)


def to_resync(resync: Resync) -> common.Resync:
    return common.Resync(reason=int(resync.reason), known_len=resync.known_len)  # type: ignore[arg-type]


def from_resync(message: common.Resync) -> Resync:
    return Resync(member(ResyncReason, message.reason, "resync.reason"), message.known_len)


def to_draft_batch(router_id: str, tasks: Iterable[DraftTask]) -> draft.DraftBatch:
    batch = draft.DraftBatch(router_id=router_id)
    add = batch.tasks.add
    for task in tasks:
        to_draft_task(task, add())
    return batch


def to_draft_task(task: DraftTask, into: draft.DraftTask | None = None) -> draft.DraftTask:
    message = into or draft.DraftTask()
    to_fence(task.fence, message.fence)
    message.appended.extend(task.appended)
    message.append_from = task.append_from
    message.max_draft_tokens = task.max_draft_tokens
    message.deadline_us = task.deadline_us
    message.token_us = task.token_us
    message.row_us = task.row_us
    message.rows_us.extend(task.rows_us)
    if trace := to_trace(task.trace):
        message.trace.CopyFrom(trace)
    return message


def from_draft_task(message: draft.DraftTask) -> DraftTask:
    return DraftTask(
        fence=from_fence(message.fence),
        appended=tuple(message.appended[:]),
        append_from=message.append_from,
        max_draft_tokens=message.max_draft_tokens,
        deadline_us=message.deadline_us,
        token_us=message.token_us,
        row_us=message.row_us,
        rows_us=tuple(message.rows_us[:]),
        trace=from_trace(message.trace),
    )


def to_draft_result(result: DraftResult) -> draft.DraftResult:
    message = draft.DraftResult()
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


def from_draft_result(message: draft.DraftResult) -> DraftResult:
    kind = message.WhichOneof("outcome")
    require(kind is not None, "outcome", "a proposal or a resync", kind)
    outcome = from_resync(message.resync) if kind == "resync" else _proposal(message.proposal)
    return DraftResult(from_fence(message.fence), outcome, from_timing(message.timing))


def _proposal(message: draft.DraftProposal) -> Proposal:
    tokens = tuple(message.tokens[:])
    confidence = tuple(message.confidence[:])
    if confidence and len(confidence) != len(tokens):
        expected = f"{len(tokens)} values, one per token, or none"
        raise InvalidRequest("proposal.confidence", expected=expected, got=len(confidence))
    if confidence and not all(0 <= each <= 1 for each in confidence):
        raise InvalidRequest("proposal.confidence", expected="numbers from 0 to 1", got=confidence)
    distributions = from_distributions(message.distributions, tokens)
    return Proposal(tokens, message.drafter, message.proposer_model_id, confidence, distributions)


def to_verify_batch(router_id: str, tasks: Iterable[VerifyTask]) -> verifier.VerifyBatch:
    batch = verifier.VerifyBatch(router_id=router_id)
    add = batch.tasks.add
    for task in tasks:
        to_verify_task(task, add())
    return batch


def to_verify_task(task: VerifyTask, into: verifier.VerifyTask | None = None) -> verifier.VerifyTask:
    message = into or verifier.VerifyTask()
    proposal = task.proposal
    to_fence(task.fence, message.fence)
    message.draft_tokens.extend(proposal.tokens)
    message.drafter = proposal.drafter
    message.proposer_model_id = proposal.proposer_model_id
    message.features_later = task.features_later
    if proposal.distributions:
        message.distributions.extend(to_distributions(proposal.distributions))
    if trace := to_trace(task.trace):
        message.trace.CopyFrom(trace)
    if feed := to_feed(task.feed):
        message.feed.CopyFrom(feed)
    return message


def from_verify_task(message: verifier.VerifyTask) -> VerifyTask:
    tokens = tuple(message.draft_tokens[:])
    distributions = from_distributions(message.distributions, tokens)
    proposal = Proposal(tokens, message.drafter, message.proposer_model_id, distributions=distributions)
    return VerifyTask(
        from_fence(message.fence),
        proposal,
        from_trace(message.trace),
        from_feed(message.feed),
        message.features_later,
    )


def to_finish(finish: Finish) -> common.Finish:
    return common.Finish(
        reason=int(finish.reason),  # type: ignore[arg-type]
        stop_token_id=finish.stop_token_id,
        stop_string=finish.stop_string,
    )


def from_finish(message: common.Finish) -> Finish:
    return Finish(
        member(FinishReason, message.reason, "finish.reason"),
        message.stop_token_id if message.HasField("stop_token_id") else None,
        message.stop_string if message.HasField("stop_string") else None,
    )


def to_verify_result(result: VerifyResult) -> verifier.VerifyResult:
    message = verifier.VerifyResult()
    outcome = result.outcome
    to_fence(result.fence, message.fence)
    to_timing(result.timing, message.timing)
    if isinstance(outcome, Resync):
        message.resync.CopyFrom(to_resync(outcome))
        return message
    verdict = message.verdict
    for name in _VERDICT_FIELDS:
        setattr(verdict, name, getattr(outcome, name))
    verdict.tokens.extend(outcome.tokens)
    verdict.sources.extend(outcome.sources)  # type: ignore[arg-type]
    if outcome.finish:
        verdict.finish.CopyFrom(to_finish(outcome.finish))
    if outcome.logprobs or outcome.prompt_logprobs:
        verdict.logprobs.extend(to_logprobs(outcome.logprobs))
        verdict.prompt_logprobs.extend(to_logprobs(outcome.prompt_logprobs))
    return message


def from_verify_result(message: verifier.VerifyResult) -> VerifyResult:
    kind = message.WhichOneof("outcome")
    require(kind is not None, "outcome", "a verdict or a resync", kind)
    outcome = from_resync(message.resync) if kind == "resync" else _verdict(message.verdict)
    return VerifyResult(from_fence(message.fence), outcome, from_timing(message.timing))


def _verdict(message: verifier.Verdict) -> Verdict:
    tokens = tuple(message.tokens[:])
    sources = tuple(map(_SOURCES.get, message.sources[:]))
    count = len(tokens)
    most = message.verify_len
    accepted = message.accepted
    logprobs = message.logprobs
    if (
        None in sources
        or len(sources) != count
        or sources[:-1].count(TokenSource.ACCEPTED) != len(sources[:-1])
        or accepted > most
        or len(logprobs) not in (0, count)
    ):
        raise _verdict_error(message)
    return Verdict(
        tokens=tokens,
        sources=sources,  # type: ignore[arg-type]  # None was excluded above
        finish=from_finish(message.finish) if message.HasField("finish") else None,
        logprobs=from_logprobs(logprobs),
        prompt_logprobs=from_logprobs(message.prompt_logprobs),
        **{name: getattr(message, name) for name in _VERDICT_FIELDS},
    )


def _verdict_error(message: verifier.Verdict) -> InvalidRequest:
    """Build the error that describes a malformed verdict."""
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


def to_step(report: StepReport) -> verifier.StepReport:
    return verifier.StepReport(
        step_id=report.step_id,
        sessions=report.sessions,
        tokens=report.tokens,
        duration_us=report.duration_us,
        waiting=report.waiting,
        preemptions=report.preemptions,
        recomputed_tokens=report.recomputed_tokens,
    )


def from_step(message: verifier.StepReport) -> StepReport:
    return StepReport(
        message.step_id, message.sessions, message.tokens, message.duration_us, message.waiting, message.preemptions,
        message.recomputed_tokens,
    )  # fmt: skip


def to_cache(tiers: Iterable[CacheTier]) -> verifier.VerifyBatchResult:
    return verifier.VerifyBatchResult(
        cache=[verifier.CacheTier(name=tier.name, place=tier.place, trouble=tier.trouble) for tier in tiers]
    )


def from_cache(message: verifier.VerifyBatchResult) -> tuple[CacheTier, ...]:
    return tuple(CacheTier(tier.name, tier.place, tier.trouble) for tier in message.cache)


# Features -------------------------------------------------------------------------------------------------------------


def to_feed(feed: Feed | None) -> verifier.FeatureFeed | None:
    if feed is None:
        return None
    return verifier.FeatureFeed(
        address=feed.address, incarnation=feed.incarnation, lease_epoch=feed.lease_epoch, projector=feed.projector
    )


def from_feed(message: verifier.FeatureFeed) -> Feed | None:
    """None if there is no address in it."""
    if not message.address:
        return None
    return Feed(message.address, message.incarnation, message.lease_epoch, message.projector)


def to_chunk(chunk: FeatureChunk) -> draft.FeatureChunk:
    return draft.FeatureChunk(
        session_id=chunk.session_id,
        lease_epoch=chunk.lease_epoch,
        incarnation=chunk.incarnation,
        projector=chunk.projector,
        position=chunk.position,
        count=chunk.count,
        data=chunk.data,
        dtype=chunk.dtype,
    )


def from_chunk(message: draft.FeatureChunk) -> FeatureChunk:
    """Raises InvalidRequest if rows and data contradict each other."""
    require(bool(message.session_id), "session_id", "a session id", "")
    expected = "data for a count above 0, and none for an offer"
    require(bool(message.count) == bool(message.data), "data", expected, len(message.data))
    return FeatureChunk(
        session_id=message.session_id,
        lease_epoch=message.lease_epoch,
        incarnation=message.incarnation,
        projector=message.projector,
        position=message.position,
        count=message.count,
        data=message.data,
        dtype=message.dtype,
    )


def to_want(want: FeatureWant) -> draft.FeatureWant:
    return draft.FeatureWant(
        session_id=want.session_id, lease_epoch=want.lease_epoch, position=want.position, refused=want.refused
    )


def from_want(message: draft.FeatureWant) -> FeatureWant:
    return FeatureWant(message.session_id, message.lease_epoch, message.position, message.refused)


# Workers --------------------------------------------------------------------------------------------------------------


def _check_protocol(version: str) -> None:
    if version != PROTOCOL_VERSION:
        raise Unsupported("protocol_version", got=version, hint=f"this router speaks {PROTOCOL_VERSION}")


def to_vocabulary(digest: VocabularyDigest) -> common.VocabularyDigest:
    return common.VocabularyDigest(size=digest.size, prefix_hashes=digest.prefix_hashes)


def from_vocabulary(message: common.VocabularyDigest) -> VocabularyDigest | None:
    return VocabularyDigest(message.size, message.prefix_hashes) if message.size else None


def from_verifier_description(message: verifier.VerifierDescription) -> VerifierInfo:
    """Raises Unsupported if the worker speaks another protocol."""
    _check_protocol(message.protocol_version)
    model = message.model
    return VerifierInfo(
        incarnation=message.incarnation,
        model_id=model.model_id,
        fingerprint=model.fingerprint,
        numerics_class=model.numerics_class,
        vocab_size=model.vocab_size,
        context_length=model.context_length,
        tokenizer_fingerprint=model.tokenizer_fingerprint,
        eos_token_ids=tuple(model.eos_token_ids),
        max_sessions=message.limits.max_sessions,
        max_draft_tokens=message.limits.max_draft_tokens,
        kv_tokens=message.limits.kv_tokens,
        sampler_version=message.sampler_version,
        cost_curve=tuple((point.tokens, point.seconds) for point in message.cost_curve),
        projectors=tuple(message.projectors),
        codec_fingerprint=message.codec_fingerprint,
        vocabulary=from_vocabulary(model.vocabulary),
    )


def from_draft_description(message: draft.DraftDescription) -> DraftInfo:
    """Raises Unsupported if the worker speaks another protocol."""
    _check_protocol(message.protocol_version)
    return DraftInfo(
        incarnation=message.incarnation,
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
        fallback_drafter=message.fallback_drafter,
        max_sessions=message.limits.max_sessions,
        max_draft_tokens=message.limits.max_draft_tokens,
        sampler_version=message.sampler_version,
    )
