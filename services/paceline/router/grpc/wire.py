"""Converts between the public protobuf messages and ``types.requests``. Raises InvalidRequest naming the field."""

from __future__ import annotations

from collections.abc import Iterable

from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from paceline.router.auth import Caller
from paceline.router.context import checked_id, role_of
from paceline.router.limits import UNKNOWN_CONTEXT, require_few
from paceline.types.errors import InvalidRequest
from paceline.types.messages import TokenSource as Source
from paceline.types.messages import Trace
from paceline.types.params import MAX_BAD_WORD_TOKENS, SpeculationMode, SpeculationParams, VerificationMode
from paceline.types.requests import Committed, Completed, Event, Model, Request, Resume, SamplingRequest, Started
from paceline.types.wire import SAMPLING_FIELDS, biases_of, from_grammar, to_finish, to_logprobs
from paceline.v1 import common_pb2 as common
from paceline.v1 import generation_pb2 as generation

MAX_UNKNOWN_BYTES = 4096  # more of unknown fields aren't looked through for a name to tell
_MODES = {
    generation.SPECULATION_MODE_UNSPECIFIED: SpeculationMode.AUTO,
    generation.SPECULATION_MODE_AUTO: SpeculationMode.AUTO,
    generation.SPECULATION_MODE_OFF: SpeculationMode.OFF,
    generation.SPECULATION_MODE_FIXED: SpeculationMode.FIXED,
}


def refuse_unknown(message: Message) -> None:
    """A field this version does not know is refused, never ignored: it may change what the answer ought to be."""
    known = type(message)()
    known.CopyFrom(message)
    known.DiscardUnknownFields()
    unknown = message.ByteSize() - known.ByteSize()
    if unknown > MAX_UNKNOWN_BYTES:
        raise _strange(message.DESCRIPTOR.name, f"{unknown} bytes of others")
    if unknown:
        _name_unknown(message, "")


def _name_unknown(message: Message, path: str) -> None:
    unknown = UnknownFieldSet(message)
    if len(unknown):
        raise _strange(path or message.DESCRIPTOR.name, f"field number {unknown[0].field_number}")
    for field, value in message.ListFields():
        if field.message_type is None or field.message_type.GetOptions().map_entry:  # our maps hold numbers
            continue
        inner = f"{path}.{field.name}" if path else field.name
        for each in value if field.is_repeated else (value,):
            _name_unknown(each, inner)


def _strange(where: str, got: str) -> InvalidRequest:
    return InvalidRequest(where, expected="only fields of this version", got=got, hint="is the client newer?")


def _refuse_many(message: generation.GenerateRequest, most_tokens: int) -> None:
    """Count before anything is looked at: messages of a few bytes can hold millions of things."""
    sampling, resume = message.sampling, message.resume
    require_few("messages", len(message.chat.messages))
    for name in ("stop", "stop_token_ids", "logit_bias", "bad_words"):
        require_few(name, len(getattr(sampling, name)))
    for word in sampling.bad_words:
        require_few("bad_words.ids", len(word.ids), MAX_BAD_WORD_TOKENS)
    require_few("prompt", len(message.tokens.ids), most_tokens)
    require_few("resume", len(resume.prompt_token_ids) + len(resume.committed_token_ids), most_tokens)


def from_generate(
    message: generation.GenerateRequest,
    *,
    caller: Caller,
    timeout_s: float | None,
    trace: Trace,
    most_tokens: int = UNKNOWN_CONTEXT,
) -> Request:
    """A request as the router takes it; with more than ``most_tokens`` token ids there is no model for it."""
    _refuse_many(message, most_tokens)
    refuse_unknown(message)
    kind = message.WhichOneof("input")
    resume = _resume(message.resume) if message.HasField("resume") else None
    if kind is None and resume is None:
        raise InvalidRequest("input", expected="one of text, chat and tokens", got="none of them")
    if kind is not None and resume is not None:
        raise InvalidRequest(
            "resume", expected=f"no {kind} beside it", got="both", hint="it brings the prompt's tokens"
        )
    return Request(
        request_id=checked_id(message.request_id, "request_id"),
        model=message.model,
        text=message.text if kind == "text" else None,
        messages=_chat(message.chat) if kind == "chat" else None,
        tokens=_tokens(message),
        sampling=_sampling(message.sampling),
        speculation=_speculation(message.speculation),
        choice=message.choice,
        resume=resume,
        tenant=caller.tenant,
        quota=caller.quota,
        charge=caller.rate.charge,
        timeout_s=timeout_s,
        trace=trace,
    )


def _tokens(message: generation.GenerateRequest) -> tuple[int, ...] | None:
    if message.WhichOneof("input") != "tokens":
        return None
    if not message.tokens.ids:
        raise InvalidRequest("tokens.ids", expected="at least one token id", got=[])
    return tuple(message.tokens.ids)


def _chat(message: generation.Chat) -> tuple[tuple[str, str], ...]:
    if not message.messages:
        raise InvalidRequest("chat.messages", expected="at least one message", got=[])
    return tuple(
        (role_of(each.role, f"chat.messages.{index}.role"), each.content) for index, each in enumerate(message.messages)
    )


def _sampling(message: common.SamplingOptions) -> SamplingRequest:
    given = {name: getattr(message, name) for name in SAMPLING_FIELDS if message.HasField(name)}
    return SamplingRequest(
        **given,
        stop=tuple(message.stop),
        stop_token_ids=tuple(message.stop_token_ids),
        logit_bias=biases_of(message.logit_bias),
        bad_words=tuple(tuple(word.ids) for word in message.bad_words),
        grammar=from_grammar(message.grammar),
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


def _resume(message: generation.Resume) -> Resume:
    if not message.prompt_token_ids:
        raise InvalidRequest("resume.prompt_token_ids", expected="the prompt of the lost answer", got=[])
    if not message.session_id:
        raise InvalidRequest("resume.session_id", expected="the session of the lost answer", got="")
    return Resume(
        prompt_tokens=tuple(message.prompt_token_ids),
        committed=tuple(message.committed_token_ids),
        seed=message.seed,
        numerics_class=message.numerics_class,
        lease_epoch=message.lease_epoch,
        session_id=checked_id(message.session_id, "resume.session_id"),
    )


def to_response(event: Event) -> generation.GenerateResponse:
    """An event as the client gets it."""
    if isinstance(event, Started):
        return generation.GenerateResponse(started=_started(event))
    if isinstance(event, Committed):
        response = generation.GenerateResponse()
        _committed(event, response.tokens)
        return response
    return generation.GenerateResponse(completed=_completed(event))


def to_rounds(events: Iterable[Committed]) -> generation.GenerateResponse:
    """Several rounds as one message."""
    response = generation.GenerateResponse()
    add = response.rounds.rounds.add
    for event in events:
        _committed(event, add())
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
        class_changed=event.class_changed,
    )


def _committed(event: Committed, tokens: generation.Tokens) -> None:
    """Field by field, as in ``types.wire``: there is one for every round."""
    verdict = event.verdict
    tokens.index = event.index
    tokens.token_ids.extend(verdict.tokens)
    tokens.sources.extend(verdict.sources)  # type: ignore[arg-type]  # the values are the same
    tokens.proposer_model_id = event.proposer_model_id
    tokens.verifier_model_id = verdict.verifier_model_id
    tokens.text = verdict.text
    tokens.round_id = event.round_id
    tokens.drafter = event.drafter
    tokens.drafted = event.drafted
    tokens.verified = verdict.verify_len
    tokens.accepted = verdict.accepted
    tokens.lease_epoch = event.lease_epoch
    tokens.lossy = verdict.lossy
    if event.unaudited:
        tokens.unaudited = True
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
            prompt_tokens=event.prompt_tokens, completion_tokens=event.completion_tokens, cached_tokens=stats.cached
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
        ),
        lossy=stats.lossy,
    )


def to_model(model: Model) -> generation.ModelInfo:
    """A model as ListModels tells it."""
    return generation.ModelInfo(
        id=model.model_id,
        fingerprint=model.fingerprint,
        numerics_class=model.numerics_class,
        context_length=model.context_length,
        drafters=model.drafters,
        verifiers=model.verifiers,
        drafts=model.drafts,
        cost_curve=[common.CostPoint(tokens=rows, seconds=seconds) for rows, seconds in model.cost_curve],
    )
