"""Converts between the public protobuf messages and ``types.requests``. Raises InvalidRequest naming the field."""

from dataclasses import asdict

from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from paceline.common.types.cache_salt import digest_cache_salt
from paceline.common.types.errors import Described, InvalidRequest
from paceline.common.types.json_schema import unwrap_schema_text
from paceline.common.types.messages import TokenSource as Source
from paceline.common.types.messages import Trace
from paceline.common.types.params import (
    MAX_BAD_WORD_TOKENS,
    Grammar,
    GrammarKind,
    SpeculationMode,
    SpeculationParams,
    VerificationMode,
)
from paceline.common.types.requests import (
    Chunk,
    Committed,
    Completed,
    Model,
    PromptOptions,
    Request,
    Resume,
    SamplingRequest,
    Started,
    StreamEvent,
)
from paceline.common.types.wire import SAMPLING_FIELDS, from_grammar, sorted_biases, to_finish, to_logprobs
from paceline.router.chat.media import Media
from paceline.router.grpc.chat import add_delta, check_chat_counts, from_chat, with_chat_options
from paceline.router.grpc.token_texts import TokenTexts
from paceline.router.tenants.auth import Caller
from paceline.router.validation import check_count, validate_id
from paceline.v1 import common_pb2 as common
from paceline.v1 import generation_pb2 as generation

MAX_UNKNOWN_BYTES = 4096  # beyond this, the message is not searched for the unknown field's path
MAX_TRUNCATED_TOKENS = 2**16  # token ids beyond the context length, as many as an HTTP body may have
_MODES = {
    generation.SPECULATION_MODE_UNSPECIFIED: SpeculationMode.AUTO,
    generation.SPECULATION_MODE_AUTO: SpeculationMode.AUTO,
    generation.SPECULATION_MODE_OFF: SpeculationMode.OFF,
    generation.SPECULATION_MODE_FIXED: SpeculationMode.FIXED,
}


def reject_unknown_fields(message: Message) -> None:
    """Unknown fields are never ignored, because they might be meant to change the output."""
    known = type(message)()
    known.CopyFrom(message)
    known.DiscardUnknownFields()
    unknown = message.ByteSize() - known.ByteSize()
    if unknown > MAX_UNKNOWN_BYTES:
        raise _unknown_field_error(message.DESCRIPTOR.name, f"{unknown} bytes of unknown fields")
    if unknown:
        _raise_for_unknown_field(message, "")


def _raise_for_unknown_field(message: Message, path: str) -> None:
    unknown = UnknownFieldSet(message)
    if len(unknown):
        raise _unknown_field_error(path or message.DESCRIPTOR.name, f"field number {unknown[0].field_number}")
    for field, value in message.ListFields():
        if field.message_type is None or field.message_type.GetOptions().map_entry:  # our maps hold numbers
            continue
        inner = f"{path}.{field.name}" if path else field.name
        for item in value if field.is_repeated else (value,):
            _raise_for_unknown_field(item, inner)


def _unknown_field_error(where: str, got: str) -> InvalidRequest:
    return InvalidRequest(
        where, expected="only fields of this version", got=Described(got), hint="is the client newer than the server?"
    )


def _check_counts(message: generation.GenerateRequest, max_input_tokens: int) -> None:
    """Count items before parsing any, because a small message can hold millions."""
    sampling, resume = message.sampling, message.resume
    check_chat_counts(message)
    for name in ("stop", "stop_token_ids", "logit_bias", "bad_words"):
        check_count(name, len(getattr(sampling, name)))
    for word in sampling.bad_words:
        check_count("bad_words.ids", len(word.ids), MAX_BAD_WORD_TOKENS)
    max_excess = MAX_TRUNCATED_TOKENS if message.prompt_options.truncate_prompt_tokens else 0
    check_count("prompt", len(message.tokens.ids), max_input_tokens + max_excess)
    check_count("resume", len(resume.prompt_token_ids) + len(resume.committed_token_ids), max_input_tokens)


def from_generate(
    message: generation.GenerateRequest, *, caller: Caller, timeout_s: float | None, trace: Trace, max_input_tokens: int
) -> Request:
    _check_counts(message, max_input_tokens)
    reject_unknown_fields(message)
    kind = message.WhichOneof("input")
    resume = _resume(message.resume, len(message.images)) if message.HasField("resume") else None
    if kind is None and resume is None:
        raise InvalidRequest("input", expected="one of text, chat and tokens", got=Described("none of them"))
    if kind is not None and resume is not None:
        problem = f"it contains the prompt, so it cannot be combined with {kind}"
        raise InvalidRequest("resume", problem=problem, hint="send only one of them")
    media = Media()
    if resume is not None:
        for index, file in enumerate(message.images):
            media.add(file, f"images.{index}", is_base64=False, refused_as="images")
    elif message.images and kind != "chat":
        raise InvalidRequest("images", problem=f"they apply only to a chat, not to {kind}", hint="send a chat")
    request = Request(
        request_id=validate_id(message.request_id, "request_id"),
        model=message.model,
        text=message.text if kind == "text" else None,
        messages=from_chat(message.chat, message.images, media) if kind == "chat" else None,
        images=tuple(media.images),
        tokens=_tokens(message.tokens) if kind == "tokens" else None,
        sampling=_sampling(message.sampling),
        speculation=_speculation(message.speculation),
        choice=message.choice,
        prediction=message.prediction,
        prompt_options=PromptOptions(**{field.name: value for field, value in message.prompt_options.ListFields()}),
        cache_salt=digest_cache_salt(message.cache_salt if message.HasField("cache_salt") else None),
        resume=resume,
        timeout_s=timeout_s,
        trace=trace,
    )
    request = caller.identify(request)
    return with_chat_options(request, message.chat_options) if message.HasField("chat_options") else request


def _tokens(message: generation.TokenIds) -> tuple[int, ...]:
    if not message.ids:
        raise InvalidRequest("tokens.ids", expected="at least one token id", got=[])
    return tuple(message.ids)


def _sampling(message: common.SamplingOptions) -> SamplingRequest:
    given = {name: getattr(message, name) for name in SAMPLING_FIELDS if message.HasField(name)}
    return SamplingRequest(
        **given,
        stop=tuple(message.stop),
        stop_token_ids=tuple(message.stop_token_ids),
        logit_bias=sorted_biases(message.logit_bias),
        bad_words=tuple(tuple(word.ids) for word in message.bad_words),
        grammar=_unwrapped(from_grammar(message.grammar)),
        verification_mode=_verification(message.verification_mode),
    )


def _verification(value: int) -> VerificationMode | None:
    if not value:
        return None
    try:
        return VerificationMode(value)
    except ValueError:
        raise InvalidRequest("sampling.verification_mode", expected="a known mode", got=value) from None


def _speculation(message: generation.SpeculationOptions) -> SpeculationParams:
    if message.mode not in _MODES:
        raise InvalidRequest("speculation.mode", expected="a known mode", got=message.mode)
    return SpeculationParams(
        mode=_MODES[message.mode],
        max_draft_tokens=message.max_draft_tokens if message.HasField("max_draft_tokens") else None,
        drafter=message.drafter,
        continuations=message.continuations if message.HasField("continuations") else True,
    )


def _unwrapped(grammar: Grammar | None) -> Grammar | None:
    if grammar is None or grammar.kind is not GrammarKind.JSON_SCHEMA:
        return grammar
    return Grammar(grammar.kind, unwrap_schema_text(grammar.source), grammar.prefix)


def _resume(message: generation.Resume, num_images: int) -> Resume:
    if not message.prompt_token_ids:
        raise InvalidRequest("resume.prompt_token_ids", expected="the prompt of the interrupted request", got=[])
    if not message.session_id:
        raise InvalidRequest("resume.session_id", expected="the session of the interrupted request", got=None)
    for image in message.images:
        if image.index >= num_images:
            raise InvalidRequest("resume.images", expected=f"an index below {num_images}", got=image.index)
    return Resume(
        images=tuple((image.index, image.offset) for image in message.images),
        prompt_tokens=tuple(message.prompt_token_ids),
        committed=tuple(message.committed_token_ids),
        seed=message.seed,
        numerics_class=message.numerics_class,
        lease_epoch=message.lease_epoch,
        session_id=validate_id(message.session_id, "resume.session_id"),
    )


def to_response(
    event: StreamEvent, *, with_deltas: bool = False, texts: TokenTexts | None = None
) -> generation.GenerateResponse:
    if isinstance(event, Chunk):
        return _chunk(event, with_deltas, texts)
    if isinstance(event, Started):
        return generation.GenerateResponse(started=_started(event))
    return generation.GenerateResponse(completed=_completed(event))


def _chunk(chunk: Chunk, with_deltas: bool, texts: TokenTexts | None) -> generation.GenerateResponse:
    response = generation.GenerateResponse()
    rounds = response.rounds.rounds if len(chunk.rounds) > 1 else None
    for offset, committed in enumerate(chunk.rounds):
        tokens = response.tokens if rounds is None else rounds.add()
        _fill_tokens(committed, tokens)
        if texts is not None and (token_texts := texts.of_round(committed.verdict)):
            tokens.token_texts.extend(token_texts)
        if chunk.unaudited:
            tokens.unaudited = True
        if chunk.parsed is not None:
            for delta in chunk.parsed_by_round[offset]:
                add_delta(delta, tokens)
        elif with_deltas and committed.verdict.text:
            tokens.deltas.add().content = committed.verdict.text
    return response


def _started(event: Started) -> generation.Started:
    return generation.Started(
        request_id=event.request_id,
        session_id=event.session_id,
        model=event.model,
        numerics_class=event.numerics_class,
        prompt_token_ids=event.prompt_tokens,
        seed=event.seed,
        lease_epoch=event.lease_epoch,
        fingerprint=event.fingerprint,
        model_digest=event.model_digest,
        class_changed=event.class_changed,
        route=None if event.route is None else generation.Route(**asdict(event.route)),
        traceparent=event.traceparent,
        images=[generation.ImagePosition(index=image.source.index, offset=image.span.start) for image in event.images],
    )


def _fill_tokens(event: Committed, tokens: generation.Tokens) -> None:
    """Fill the message in place, as ``common.types.wire`` does, because this runs every round."""
    verdict = event.verdict
    tokens.index = event.index
    tokens.token_ids.extend(verdict.tokens)
    tokens.sources.extend(verdict.sources)  # type: ignore[arg-type]  # the values are the same
    tokens.verifier_model_id = verdict.verifier_model_id
    tokens.text = verdict.text
    tokens.round_id = event.round_id
    tokens.lease_epoch = event.lease_epoch
    if event.drafted or event.drafter or event.proposer_model_id:
        tokens.proposer_model_id = event.proposer_model_id
        tokens.drafter = event.drafter
        tokens.drafted = event.drafted
    if verdict.verify_len:
        tokens.verified = verdict.verify_len
        tokens.accepted = verdict.accepted
    if verdict.lossy:
        tokens.lossy = True
    if event.confidence:
        tokens.confidence.extend(event.confidence)
    if verdict.logprobs or verdict.prompt_logprobs:
        tokens.logprobs.extend(to_logprobs(verdict.logprobs))
        tokens.prompt_logprobs.extend(to_logprobs(verdict.prompt_logprobs))


def _completed(event: Completed) -> generation.Completed:
    stats, waits = event.stats, event.waits
    return generation.Completed(
        finish=to_finish(event.finish),
        usage=generation.Usage(
            prompt_tokens=event.prompt_tokens,
            completion_tokens=event.completion_tokens,
            cached_tokens=stats.cached,
            reasoning_tokens=event.reasoning_tokens,
            accepted_prediction_tokens=event.accepted_prediction_tokens,
            rejected_prediction_tokens=event.rejected_prediction_tokens,
        ),
        speculation=generation.SpeculationMetrics(
            rounds=stats.rounds,
            verify_rounds=len(stats.per_round_verified),
            drafted_tokens=stats.drafted,
            verified_tokens=stats.verified,
            accepted_tokens=stats.accepted,
            corrected_tokens=stats.by_source[Source.CORRECTED],
            bonus_tokens=stats.by_source[Source.BONUS],
            target_only_tokens=stats.by_source[Source.TARGET_ONLY],
            per_round_verified=stats.per_round_verified,
            per_round_accepted=stats.per_round_accepted,
            missed_drafts=stats.missed_drafts,
            draft_wait_us=waits.draft_us,
            verify_wait_us=waits.verify_us,
            router_us=waits.router_us,
            network_us=waits.network_us,
            queue_us=waits.queue_us,
        ),
        lossy=stats.lossy,
        tool_call_truncated=event.call_truncated,
    )


def to_model(model: Model) -> generation.ModelInfo:
    return generation.ModelInfo(
        id=model.model_id,
        fingerprint=model.fingerprint,
        numerics_class=model.numerics_class,
        context_length=model.context_length,
        drafters=model.drafters,
        verifiers=model.verifiers,
        drafts=model.drafts,
        cost_curve=[common.CostPoint(tokens=rows, seconds=seconds) for rows, seconds in model.cost_curve],
        engines=model.engines,
        identical_text=model.identical_text,
        unsupported_options=model.unsupported_options,
        routes_to=model.routes_to,
        is_default_route=model.is_default_route,
        takes_images=model.takes_images,
    )
