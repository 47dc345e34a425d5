"""Validates a request and fills in its defaults, giving the session spec that determines its output."""

import hashlib
import json
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import fields, replace
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.types.capabilities import ANSWER_STOPS, required_options
from paceline.common.types.errors import Described, InvalidRequest, NotFound, Unavailable, Unsupported, quoted
from paceline.common.types.messages import HEAD, Finish
from paceline.common.types.packed_tokens import PackedTokens
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import MAX_CHOICES, SEED_BITS, Model, Request, Resume
from paceline.common.types.workers import VerifierInfo
from paceline.router.chat.turn import ChatTurn
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.router.rounds.workers.table import Workers
from paceline.text.codec import TextCodec
from paceline.text.encoding import EncodedTexts, RequestTexts, require_prompt_fits, require_text_fits, truncate
from paceline.text.infill import infill_stop_tokens
from paceline.text.output_processor import resume as replay_output

SESSION_ID_BITS = 96
MAX_SESSION_ID_CHARS = 128
MAX_PROMPT_LOGPROBS = 2**16  # they must fit in one message
MAX_LEASE_EPOCH = 2**62  # leaves room for many more opens below the wire format's 2**64
_CAPABILITY_FIELDS = ("verification_mode", "temperature", "relaxed_acceptance")  # greedy decoding never rejects


def resolve_model(request: Request, workers: Workers, usable: Callable[[], Iterable[Model]]) -> VerifierInfo:
    """Look up the request's model. ``usable`` lists the tenant's models and routes.

    Raises NotFound, also if the tenant may not use the model, or Unavailable.
    """
    name, permitted = request.model, request.quota.models
    if permitted is not None:
        name = next(iter(permitted)) if not name and len(permitted) == 1 else name
        if name not in permitted:
            requested = name if request.route is None else request.route.alias
            aliases = [model.model_id for model in usable() if model.routes_to and model.model_id != requested]
            listed = ", ".join(dict.fromkeys((*sorted(permitted), *aliases))) or "it has none"
            raise NotFound(f"model: expected one that this tenant may use ({listed}), got {quoted(requested)}")
    try:
        return workers.resolve(name, model_digest=workers.resumed_model_digest(request.resume))
    except NotFound:
        if request.route is None and permitted is None:
            raise unknown_model(name, usable()) from None
        # The operator has named this model, so its verifiers are missing rather than the client mistaken.
        raise Unavailable(f"no verifier of model {name!r} is up") from None


def unknown_model(name: str, usable: Iterable[Model]) -> NotFound:
    listed = ", ".join(model.model_id for model in usable if model.model_id != name) or "none yet"
    return NotFound(f"model: expected one of {listed}, got {quoted(name)}")


def texts_to_encode(turn: ChatTurn, codec: TextCodec | None) -> RequestTexts:
    """Return the texts to tokenise. Raises InvalidRequest unless there is exactly one input that the model can take."""
    request = turn.request
    given = [name for name in ("text", "messages", "tokens") if getattr(request, name) is not None]
    if len(given) != (request.resume is None):
        expected = "no other input with resume" if request.resume else "exactly one of text, messages and tokens"
        raise InvalidRequest("input", expected=expected, got=Described(", ".join(given) or "none"))
    words = request.sampling.bad_texts
    if codec is None and (words or given in (["text"], ["messages"])):
        problem = "this model's verifier provides no tokenizer"
        raise Unsupported("bad_words" if words else given[0], problem=problem, hint="send token ids")
    # A prediction only saves time, so it must not fail a request on a model that the client did not choose.
    may_be_fallback = _may_be_fallback(request)
    if codec is None and request.prediction and not may_be_fallback:
        raise Unsupported("prediction", problem="this model's verifier provides no tokenizer", hint="leave it out")
    # A bad word is banned both with and without a leading space.
    forms = tuple(form for word in words for form in (word.lstrip(), " " + word.lstrip()))
    return RequestTexts(
        request.text,
        request.messages,
        forms,
        request.tools,
        request.template_kwargs,
        turn.reasoning_prefill,
        request.prediction,
        truncate_prediction=may_be_fallback,
        options=request.prompt_options,
    )


def _may_be_fallback(request: Request) -> bool:
    return request.resume is not None or bool(request.route and request.route.failed)


def check_prompt_options(request: Request, model: VerifierInfo, codec: TextCodec | None) -> None:
    """Raise InvalidRequest if it is clear without tokenising that the input cannot become a prompt."""
    options, limit = request.prompt_options, request.prompt_options.truncate_prompt_tokens
    if options.suffix and request.text is None and request.resume is None:
        problem = "it requires a text prompt"
        raise InvalidRequest("suffix", problem=problem, hint="send the prompt as text, or leave the suffix out")
    if limit is None:
        if codec is not None and request.text is not None:
            require_text_fits(codec, request.text + (options.suffix or ""), model.context_length)
    elif limit > model.context_length and not _may_be_fallback(request):
        expected = f"at most the model's context length, {model.context_length}, or -1"
        raise InvalidRequest("truncate_prompt_tokens", expected=expected, got=limit)


def engine_options(request: Request) -> dict[str, object]:
    """Return the request's options that not every verifier supports. They are known before tokenisation."""
    requested = request.sampling
    given = {name: value for name in _CAPABILITY_FIELDS if (value := getattr(requested, name)) is not None}
    return required_options(SamplingParams(**given))


def resolve(
    request: Request,
    encoded: EncodedTexts,
    model: VerifierInfo,
    codec: TextCodec | None,
    *,
    config: RouterConfig,
    workers: Workers,
    rng: random.Random,
    turn: ChatTurn | None = None,
) -> tuple[SessionSpec, Finish | None]:
    """Run every check that needs no worker, raising InvalidRequest or Unsupported, and fill in the defaults.

    Returns the session spec, and the finish reason if a resumed request had already ended.
    """
    resume = request.resume
    committed = resume.committed if resume else ()
    tokens = truncate(request.tokens or (), request.prompt_options, model.context_length)
    prompt = resume.prompt_tokens if resume else tokens or encoded.prompt
    require_prompt_fits(len(prompt), model.context_length)
    max_output = model.context_length - len(prompt)
    if resume is not None:
        _check_resume(resume, max_output)
    _check_tokens("prompt", prompt, model)
    _check_tokens("resume.committed_token_ids", committed, model)
    session_id, default_seed = _session_id_and_seed(request, model.model_id, rng)
    sampling = _sampling(request, max_output, encoded.words, config, default_seed)
    if request.prompt_options.suffix and codec is not None and not sampling.ignore_eos:
        ends = (token for token in infill_stop_tokens(codec) if token < model.vocab_size)
        sampling = replace(sampling, stop_token_ids=tuple(dict.fromkeys((*sampling.stop_token_ids, *ends))))
    _check_tokens("logit_bias", [token for token, _ in sampling.logit_bias], model)
    _check_tokens("bad_words", [token for word in sampling.bad_words for token in word], model)
    _check_prompt_logprobs(sampling, len(prompt))
    _check_drafter(request.speculation.drafter, model, workers)
    if not 0 <= request.choice < MAX_CHOICES:
        raise InvalidRequest("choice", expected=f"a whole number from 0 to {MAX_CHOICES - 1}", got=request.choice)
    spec = SessionSpec(
        session_id=session_id,
        prompt=prompt,
        sampling=sampling,
        speculation=request.speculation,
        drafter=request.speculation.drafter or config.default_drafter,
        choice=request.choice,
        committed=committed,
        lease_epoch=resume.lease_epoch if resume else 0,
        retry_number=request.retry_number,
        numerics_class=resume.numerics_class if resume else "",
        model_digest=workers.resumed_model_digest(resume),
        request_id=request.request_id,
        tenant=request.tenant,
        domain=request.domain,
        prediction=encoded.prediction,
        rewritten_prompt=encoded.rewritten_prompt,
        cache_salt=request.scope_salt,
        history_owner=request.history_owner,
    )
    if turn is not None and codec is not None:
        spec = replace(spec, sampling=_read_prompt(turn, spec, model, codec, workers))
    if spec.sampling.grammar is not None and spec.sampling.grammar.prefix:
        workers.resolve(model.model_id, required_options(spec.sampling))  # raises if all verifiers are too old
    return spec, _previous_finish(spec, model, codec)


def _read_prompt(
    turn: ChatTurn, spec: SessionSpec, model: VerifierInfo, codec: TextCodec, workers: Workers
) -> SamplingParams:
    """Return the options for a chat's reasoning, as far as the verifiers of a rolling upgrade can follow them."""
    model_id = model.model_id
    answer_stops = bool(spec.sampling.stop) and (
        workers.serves(model_id, [ANSWER_STOPS]) or not workers.serves(model_id, ())
    )
    return turn.read_prompt(spec, codec, model.eos_token_ids, answer_stops=answer_stops)


def new_session_id(rng: random.Random) -> str:
    return _session_id(rng.getrandbits(SESSION_ID_BITS))  # unguessable


def _session_id(bits: int) -> str:
    return f"s-{bits:024x}"


def _session_id_and_seed(request: Request, model_id: str, rng: random.Random) -> tuple[str, int]:
    """Return the session id, and the seed to use if the request has none."""
    if request.resume is not None:
        return request.resume.session_id, request.resume.seed
    if not request.idempotency_key:
        seed = rng.getrandbits(SEED_BITS)
        return new_session_id(rng), seed
    # Every router derives the same values, so a retry finds the receipt and the audit records of the lost call.
    identity = json.dumps([request.tenant, request.idempotency_key, model_id, request.choice])
    digest = int.from_bytes(hashlib.sha256(identity.encode()).digest())
    other_bits, seed = divmod(digest, 2**SEED_BITS)
    return _session_id(other_bits % 2**SESSION_ID_BITS), seed


def _sampling(
    request: Request, max_output: int, words: Sequence[tuple[int, ...]], config: RouterConfig, default_seed: int
) -> SamplingParams:
    requested = request.sampling
    limit = config.max_tokens_limit or max_output
    given = {field.name: value for field in fields(requested) if (value := getattr(requested, field.name)) is not None}
    del given["bad_texts"]
    max_tokens = limit if requested.max_tokens is None else requested.max_tokens
    tenant_limit = request.quota.max_output_tokens or max_output
    resolved: dict[str, Any] = {
        "bad_words": (*requested.bad_words, *dict.fromkeys(words)),
        "seed": _seed(requested.seed, request.resume, default_seed),
        "max_tokens": min(max_tokens, limit, max_output, tenant_limit),  # SamplingParams rejects values below 1
    }
    return SamplingParams(**(given | resolved))


def _seed(requested: int | None, resume: Resume | None, default: int) -> int:
    if requested is None:
        return default
    if resume is not None and requested != resume.seed:
        expected = f"no seed or that of the resumed request ({resume.seed})"
        raise InvalidRequest("sampling.seed", expected=expected, got=requested)
    return requested


def _check_resume(resume: Resume, max_output: int) -> None:
    if len(resume.committed) > max_output:
        expected = f"at most the {max_output} tokens that fit after the prompt"
        raise InvalidRequest("resume.committed_token_ids", expected=expected, got=len(resume.committed))
    if not 0 < len(resume.session_id) <= MAX_SESSION_ID_CHARS:
        expected = f"the interrupted session's id, of 1 to {MAX_SESSION_ID_CHARS} characters"
        raise InvalidRequest("resume.session_id", expected=expected, got=resume.session_id)
    if not 0 <= resume.lease_epoch < MAX_LEASE_EPOCH:
        expected = f"the last epoch received, below {MAX_LEASE_EPOCH}"
        raise InvalidRequest("resume.lease_epoch", expected=expected, got=resume.lease_epoch)


def _check_tokens(field: str, tokens: Sequence[int], model: VerifierInfo) -> None:
    max_id = max(tokens, default=0)
    if max_id >= model.vocab_size or (not isinstance(tokens, PackedTokens) and min(tokens, default=0) < 0):
        raise InvalidRequest(field, expected=f"token ids from 0 to {model.vocab_size - 1}", got=max_id)


def _check_prompt_logprobs(sampling: SamplingParams, prompt_len: int) -> None:
    if sampling.prompt_logprobs is not None and prompt_len * (sampling.prompt_logprobs + 1) > MAX_PROMPT_LOGPROBS:
        limit = MAX_PROMPT_LOGPROBS // prompt_len - 1
        expected = f"at most {limit} for a prompt of {prompt_len} tokens" if limit >= 0 else "a shorter prompt"
        raise InvalidRequest("prompt_logprobs", expected=expected, got=sampling.prompt_logprobs)


def _check_drafter(name: str, model: VerifierInfo, workers: Workers) -> None:
    """Check that a requested drafter is offered. While no draft worker is up, any name is accepted."""
    offered = workers.drafters(model)
    if name and set(offered) - {HEAD} and name not in offered:
        raise InvalidRequest("speculation.drafter", expected=f"one of {', '.join(offered)}", got=name)


def _previous_finish(spec: SessionSpec, model: VerifierInfo, codec: TextCodec | None) -> Finish | None:
    """Detect that a resumed output had already ended. Without a tokenizer, this is left to the verifier."""
    if not spec.committed or codec is None:
        return None
    return replay_output(
        spec.sampling,
        spec.prompt,
        spec.committed,
        context_length=model.context_length,
        eos=model.eos_token_ids,
        detokenizer=codec.detokenizer,
    ).finish
