"""Conversions of the messages that several services share (common.proto)."""

import sys
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from typing import Any

from google.protobuf.message import Message

from paceline.common.types import images
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.common.types.messages import (
    DIGEST_BYTES,
    MAX_SUPPORT,
    NO_TRACE,
    PROTOCOL_VERSION,
    Fence,
    Finish,
    FinishReason,
    Resync,
    ResyncReason,
    SessionOpen,
    SparseDistribution,
    Timing,
    TokenLogprobs,
    Trace,
)
from paceline.common.types.packed_tokens import with_packed
from paceline.common.types.params import (
    MAX_PREDICTION_TOKENS,
    MAX_PREDICTION_VARIANTS,
    MAX_REWRITTEN_TOKENS,
    PREDICTION_SEPARATOR,
    AnswerStops,
    Grammar,
    GrammarKind,
    SamplingParams,
    VerificationMode,
)
from paceline.common.types.vocabulary import VocabularyDigest
from paceline.common.types.workers import ComputeResources
from paceline.v1 import common_pb2

SUM_TOLERANCE = 1e-3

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
    "skip_special_tokens",
    "include_stop_str_in_output",
)


def scalar_fields(message: type[Message], *, excluding: str = "") -> tuple[str, ...]:
    """Return the names of a message's singular scalar fields, interned for faster lookup."""
    scalars = (field for field in message.DESCRIPTOR.fields if not field.is_repeated and field.message_type is None)
    return tuple(sys.intern(field.name) for field in scalars if field.name != excluding)


def select(source: object, names: Iterable[str]) -> dict[str, Any]:
    """Return attributes by name, for fields that are the same in a message and its shared type."""
    return {name: getattr(source, name) for name in names}


_MAX_VARIANT_TOKENS = (MAX_PREDICTION_VARIANTS - 1) * (1 + MAX_PREDICTION_TOKENS)
_ANSWER_FIELDS = scalar_fields(common_pb2.AnswerStops)
_OPEN_FIELDS = scalar_fields(common_pb2.SessionOpen, excluding="without_continuations")


def enum_member[EnumT: IntEnum](kind: type[EnumT], value: int, field: str) -> EnumT:
    """Convert a field's value to an enum member. Raises InvalidRequest."""
    try:
        return kind(value)
    except ValueError as error:
        expected = "one of " + ", ".join(f"{member.value} ({member.name.lower()})" for member in kind)
        raise InvalidRequest(field, expected=expected, got=value) from error


def require(condition: bool, field: str, expected: str, got: object) -> None:
    if not condition:
        raise InvalidRequest(field, expected=expected, got=got)


def to_sampling(params: SamplingParams) -> common_pb2.SamplingOptions:
    return common_pb2.SamplingOptions(
        **select(params, SAMPLING_FIELDS),
        stop=params.stop,
        stop_token_ids=params.stop_token_ids,
        logit_bias=dict(params.logit_bias),
        bad_words=[common_pb2.TokenSequence(ids=word) for word in params.bad_words],
        grammar=to_grammar(params.grammar),
        verification_mode=int(params.verification_mode),  # type: ignore[arg-type]
    )


def from_sampling(message: common_pb2.SamplingOptions, answer_stops: AnswerStops | None = None) -> SamplingParams:
    """Convert sampling options. Unset fields keep the SamplingParams defaults."""
    given = {name: getattr(message, name) for name in SAMPLING_FIELDS if message.HasField(name)}
    mode = message.verification_mode
    return SamplingParams(
        **given,
        stop=tuple(message.stop),
        answer_stops=answer_stops,
        stop_token_ids=tuple(message.stop_token_ids),
        logit_bias=sorted_biases(message.logit_bias),
        bad_words=tuple(tuple(word.ids) for word in message.bad_words),
        grammar=from_grammar(message.grammar),
        verification_mode=enum_member(VerificationMode, mode, "verification_mode")
        if mode
        else VerificationMode.AGREEMENT,
    )


def sorted_biases(biases: Mapping[int, float]) -> tuple[tuple[int, float], ...]:
    """Sort logit biases by token id, because protobuf maps are unordered."""
    return tuple(sorted(biases.items()))


def to_grammar(grammar: Grammar | None) -> common_pb2.Grammar | None:
    return (
        None if grammar is None else common_pb2.Grammar(prefix=grammar.prefix, **{grammar.kind.value: grammar.source})
    )


def from_grammar(message: common_pb2.Grammar) -> Grammar | None:
    kind = message.WhichOneof("kind")
    return None if kind is None else Grammar(GrammarKind(kind), getattr(message, kind), message.prefix)


def _to_answer_stops(stops: AnswerStops | None) -> common_pb2.AnswerStops | None:
    if stops is None:
        return None
    return common_pb2.AnswerStops(**select(stops, _ANSWER_FIELDS), stop=stops.stop, token_ids=dict(stops.token_ids))


def _from_answer_stops(message: common_pb2.AnswerStops) -> AnswerStops | None:
    if not message.stop:
        return None
    token_ids = tuple(sorted(message.token_ids.items()))
    return AnswerStops(**select(message, _ANSWER_FIELDS), stop=tuple(message.stop), token_ids=token_ids)


def to_distributions(distributions: Sequence[SparseDistribution]) -> list[common_pb2.SparseDistribution]:
    return [common_pb2.SparseDistribution(ids=draw.ids, probabilities=draw.probabilities) for draw in distributions]


def from_confidence(values: Sequence[float], tokens: Sequence[int], field: str) -> tuple[float, ...]:
    """Convert confidences, of which there must be one per token or none."""
    if not values:
        return ()
    confidence = tuple(values[:])
    if len(confidence) != len(tokens):
        raise InvalidRequest(field, expected=f"{len(tokens)} values, one per token, or none", got=len(confidence))
    if not all(0 <= value <= 1 for value in confidence):
        raise InvalidRequest(field, expected="numbers from 0 to 1", got=confidence)
    return confidence


def from_distributions(
    messages: Sequence[common_pb2.SparseDistribution], tokens: Sequence[int]
) -> tuple[SparseDistribution, ...]:
    """Convert draft distributions, of which there must be one per token or none."""
    if not messages:
        return ()
    require(len(messages) == len(tokens), "distributions", f"{len(tokens)}, one per token, or none", len(messages))
    return tuple(_distribution(message, token) for message, token in zip(messages, tokens, strict=False))


def _distribution(message: common_pb2.SparseDistribution, token: int) -> SparseDistribution:
    ids = tuple(message.ids)
    probabilities = tuple(message.probabilities)
    count = len(ids)
    require(0 < count <= MAX_SUPPORT, "distributions.ids", f"1 to {MAX_SUPPORT} tokens", count)
    require(len(set(ids)) == count, "distributions.ids", "each token once", ids)
    require(token in ids, "distributions.ids", f"the token drawn, {token}, among them", ids)
    require(len(probabilities) == count, "distributions.probabilities", f"{count}", len(probabilities))
    normalised = all(0 < p <= 1 for p in probabilities) and abs(sum(probabilities) - 1) < SUM_TOLERANCE
    require(normalised, "distributions.probabilities", "positive numbers that sum to 1", sum(probabilities))
    return SparseDistribution(ids, probabilities)


class EncodedLogprobs(Sequence[TokenLogprobs]):
    """A prompt's log probabilities, which stay encoded until they are read.

    Converting thousands at once would stall an event loop. A verifier encodes them chunk by chunk, and a router either
    passes them on or reads them in a thread.
    """

    def __init__(self, messages: Sequence[common_pb2.TokenLogprobs]) -> None:
        self.messages = messages

    def __len__(self) -> int:
        return len(self.messages)

    def __getitem__(self, index: Any) -> Any:
        found = self.messages[index]
        return from_logprobs(found) if isinstance(index, slice) else from_logprobs([found])[0]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and self[:] == tuple(other)

    def __hash__(self) -> int:
        return hash(self[:])


def to_logprobs(logprobs: Sequence[TokenLogprobs]) -> Sequence[common_pb2.TokenLogprobs]:
    if isinstance(logprobs, EncodedLogprobs):
        return logprobs.messages
    return [
        common_pb2.TokenLogprobs(
            logprob=item.logprob, rank=item.rank, top_ids=item.top_ids, top_logprobs=item.top_logprobs
        )
        for item in logprobs
    ]


def from_logprobs(messages: Sequence[common_pb2.TokenLogprobs]) -> tuple[TokenLogprobs, ...]:
    if not messages:
        return ()
    for message in messages:
        count = len(message.top_ids)
        require(len(message.top_logprobs) == count, "logprobs.top_logprobs", f"{count}", len(message.top_logprobs))
    return tuple(
        TokenLogprobs(item.logprob, item.rank, tuple(item.top_ids), tuple(item.top_logprobs)) for item in messages
    )


def to_trace(trace: Trace) -> common_pb2.TraceContext | None:
    if not trace.traceparent:
        return None
    return common_pb2.TraceContext(traceparent=trace.traceparent, tracestate=trace.tracestate)


def from_trace(message: common_pb2.TraceContext) -> Trace:
    return Trace(message.traceparent, message.tracestate) if message.traceparent else NO_TRACE


def to_fence(fence: Fence, into: common_pb2.Fence | None = None) -> common_pb2.Fence:
    message = into or common_pb2.Fence()
    message.session_id = fence.session_id
    message.incarnation = fence.incarnation
    message.lease_epoch = fence.lease_epoch
    message.round_id = fence.round_id
    message.base_len = fence.base_len
    message.prefix_digest = fence.prefix_digest
    return message


def from_fence(message: common_pb2.Fence, *, needs_digest: bool = True) -> Fence:
    session_id = message.session_id
    digest = message.prefix_digest
    if not session_id:
        raise InvalidRequest("fence.session_id", expected="a session id", got=None)
    if len(digest) != DIGEST_BYTES and (digest or needs_digest):
        raise InvalidRequest("fence.prefix_digest", expected=f"{DIGEST_BYTES} bytes", got=digest)
    return Fence(session_id, message.incarnation, message.lease_epoch, message.round_id, message.base_len, digest)


def to_open(opening: SessionOpen) -> common_pb2.SessionOpen:
    prediction = opening.prediction
    num_given = prediction.index(PREDICTION_SEPARATOR) if PREDICTION_SEPARATOR in prediction else len(prediction)
    return common_pb2.SessionOpen(
        **select(opening, _OPEN_FIELDS),
        tokens=opening.tokens,
        prediction=prediction[:num_given],
        prediction_variants=prediction[num_given:],
        rewritten_prompt=opening.rewritten_prompt,
        images=[common_pb2.ImageSpan(**image._asdict()) for image in opening.images],
        sampling=to_sampling(opening.sampling),
        answer_stops=_to_answer_stops(opening.sampling.answer_stops),
        trace=to_trace(opening.trace),
        without_continuations=not opening.continuations or bool(opening.history_owner),
    )


def from_open(message: common_pb2.SessionOpen) -> SessionOpen:
    count = len(message.tokens)
    require(bool(message.session_id), "session_id", "a session id", "")
    require(0 < message.prompt_len <= count, "prompt_len", f"1 to {count}, the number of tokens", message.prompt_len)
    predicted = len(message.prediction)
    require(predicted <= MAX_PREDICTION_TOKENS, "prediction", f"at most {MAX_PREDICTION_TOKENS} tokens", predicted)
    varied = len(message.prediction_variants)
    require(varied <= _MAX_VARIANT_TOKENS, "prediction_variants", f"at most {_MAX_VARIANT_TOKENS} tokens", varied)
    return SessionOpen(
        **select(message, _OPEN_FIELDS),
        tokens=with_packed(message.tokens[:]),
        sampling=from_sampling(message.sampling, _from_answer_stops(message.answer_stops)),
        trace=from_trace(message.trace),
        continuations=not message.without_continuations or bool(message.history_owner),
        prediction=(*message.prediction, *message.prediction_variants),
        rewritten_prompt=tuple(message.rewritten_prompt[:MAX_REWRITTEN_TOKENS]),
        images=_from_image_spans(message.images, message.prompt_len),
    )


def _from_image_spans(messages: Sequence[common_pb2.ImageSpan], prompt_len: int) -> tuple[images.ImageSpan, ...]:
    previous_end = 0
    for message in messages:
        is_in_order = previous_end <= message.start < message.end <= prompt_len
        require(is_in_order, "images", "ascending spans within the prompt", [message.start, message.end])
        size = len(message.digest)
        require(size == images.DIGEST_BYTES, "images.digest", f"{images.DIGEST_BYTES} bytes", size)
        previous_end = message.end
    return tuple(images.ImageSpan(message.digest, message.start, message.end) for message in messages)


def to_timing(timing: Timing, into: common_pb2.Timing | None = None) -> common_pb2.Timing:
    message = into or common_pb2.Timing()
    message.queue_us = timing.queue_us
    message.step_us = timing.step_us
    message.residence_us = timing.residence_us
    if timing.cache_load_us is not None:
        message.cache_load_us = timing.cache_load_us
        message.image_us = timing.image_us
    return message


def from_timing(message: common_pb2.Timing) -> Timing:
    cache_load_us = message.cache_load_us if message.HasField("cache_load_us") else None
    return Timing(message.queue_us, message.step_us, message.residence_us, cache_load_us, message.image_us)


def to_resync(resync: Resync) -> common_pb2.Resync:
    return common_pb2.Resync(reason=int(resync.reason), known_len=resync.known_len)  # type: ignore[arg-type]


def from_resync(message: common_pb2.Resync) -> Resync:
    return Resync(enum_member(ResyncReason, message.reason, "resync.reason"), message.known_len)


def to_finish(finish: Finish) -> common_pb2.Finish:
    return common_pb2.Finish(
        reason=int(finish.reason),  # type: ignore[arg-type]
        stop_token_id=finish.stop_token_id,
        stop_string=finish.stop_string,
    )


def from_finish(message: common_pb2.Finish) -> Finish:
    return Finish(
        enum_member(FinishReason, message.reason, "finish.reason"),
        message.stop_token_id if message.HasField("stop_token_id") else None,
        message.stop_string if message.HasField("stop_string") else None,
    )


def check_protocol(version: str, *, takes_columns: bool) -> None:
    if version != PROTOCOL_VERSION:
        raise Unsupported("protocol_version", got=version, hint=f"this router speaks {PROTOCOL_VERSION}")
    if not takes_columns:  # it would silently ignore most rounds of a batch
        raise Unsupported("protocol_version", problem="the worker is of release 0.4.0 or earlier", hint="upgrade it")


def to_vocabulary(digest: VocabularyDigest) -> common_pb2.VocabularyDigest:
    return common_pb2.VocabularyDigest(size=digest.size, prefix_hashes=digest.prefix_hashes)


def from_vocabulary(message: common_pb2.VocabularyDigest) -> VocabularyDigest | None:
    return VocabularyDigest(message.size, message.prefix_hashes) if message.size else None


def to_resources(resources: ComputeResources) -> common_pb2.ComputeResources:
    return common_pb2.ComputeResources(
        host=resources.host, cpus=sorted(resources.cpus), threads=resources.threads, gpus=sorted(resources.gpus)
    )


def from_resources(message: common_pb2.ComputeResources) -> ComputeResources | None:
    if not message.host:
        return None
    return ComputeResources(message.host, frozenset(message.cpus), message.threads, frozenset(message.gpus))
