"""From a request, with its defaults left open, to a session that fixes its output."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from typing import Any

from paceline.config.router import RouterConfig
from paceline.rounds.session import SessionSpec
from paceline.rounds.workers import Workers
from paceline.text.codec import TextCodec
from paceline.text.encoding import EncodedTexts, RequestTexts, require_prompt_fits
from paceline.text.output_processor import resume as answer_of
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.messages import Finish
from paceline.types.params import SamplingParams
from paceline.types.requests import MAX_CHOICES, SEED_BITS, Request, Resume, SamplingRequest
from paceline.types.workers import VerifierInfo

SESSION_ID_BITS = 96
MAX_SESSION_ID_CHARS = 128
MAX_PROMPT_LOGPROBS = 2**16  # numbers in one report: it is one message
MAX_LEASE_EPOCH = 2**62  # leaves room to open many more times below the wire's 2**64


def texts_of(request: Request, codec: TextCodec | None) -> RequestTexts:
    """What of a request must be encoded; nothing, if it brings tokens.

    Raises:
        InvalidRequest: not exactly one input is given.
        Unsupported: there is text, and the model's tokenizer is not known here.
    """
    given = [name for name in ("text", "messages", "tokens") if getattr(request, name) is not None]
    if len(given) != (request.resume is None):
        expected = (
            "the prompt's tokens of resume alone" if request.resume else "exactly one of text, messages and tokens"
        )
        raise InvalidRequest("input", expected=expected, got=", ".join(given) or "none")
    words = request.sampling.bad_texts
    if codec is None and (words or given in (["text"], ["messages"])):
        hint = "this model's target offers no tokenizer; send token ids"
        raise Unsupported("bad_words" if words else given[0], got="text", hint=hint)
    # A bad word is one with and without a space before it.
    forms = tuple(form for word in words for form in (word.lstrip(), " " + word.lstrip()))
    return RequestTexts(request.text, request.messages, forms, request.tools, request.template_kwargs)


def resolve(
    request: Request,
    encoded: EncodedTexts,
    model: VerifierInfo,
    codec: TextCodec | None,
    *,
    config: RouterConfig,
    workers: Workers,
    rng: random.Random,
) -> tuple[SessionSpec, Finish | None]:
    """Fill in defaults and check everything that can be checked without a worker.

    Returns the session, and how a resumed answer had ended already, if it had.

    Raises:
        InvalidRequest: naming the field, what was expected and what came.
        Unsupported: a field asks for something this version does not do.
    """
    resume = request.resume
    committed = resume.committed if resume else ()
    prompt = resume.prompt_tokens if resume else request.tokens or encoded.prompt
    require_prompt_fits(len(prompt), model.context_length)
    room = model.context_length - len(prompt)
    if resume is not None:
        _check_resume(resume, room)
    _check_tokens("prompt", prompt, model)
    _check_tokens("resume.committed_token_ids", committed, model)
    if codec is not None and config.generation_config:
        request = replace(request, sampling=_recommended(request.sampling, codec.sampling))
    sampling = _sampling(request, room, encoded.words, config, rng)
    _check_tokens("logit_bias", [token for token, _ in sampling.logit_bias], model)
    _check_tokens("bad_words", [token for word in sampling.bad_words for token in word], model)
    _check_prompt_logprobs(sampling, len(prompt))
    _check_drafter(request.speculation.drafter, model, workers)
    session_id = resume.session_id if resume else f"s-{rng.getrandbits(SESSION_ID_BITS):024x}"  # not to be guessed
    spec = SessionSpec(
        session_id=session_id,
        prompt=prompt,
        sampling=sampling,
        speculation=request.speculation,
        drafter=request.speculation.drafter or config.default_drafter,
        choice=_choice(request.choice),
        committed=committed,
        lease_epoch=resume.lease_epoch if resume else 0,
        numerics_class=resume.numerics_class if resume else "",
        request_id=request.request_id,
        tenant=request.tenant,
        domain=request.domain,
    )
    return spec, _finish(spec, model, codec)


def _recommended(asked: SamplingRequest, options: Mapping[str, float]) -> SamplingRequest:
    """What a caller left open, as the model's authors would have it."""
    left_open: dict[str, Any] = {name: value for name, value in options.items() if getattr(asked, name) is None}
    return replace(asked, **left_open)


def _sampling(
    request: Request, room: int, words: Sequence[tuple[int, ...]], config: RouterConfig, rng: random.Random
) -> SamplingParams:
    asked = request.sampling
    limit = config.max_tokens_limit or room
    if config.max_tokens_limit and asked.max_tokens is not None and asked.max_tokens > limit:
        raise InvalidRequest("max_tokens", expected=f"at most {limit}", got=asked.max_tokens, hint="the server's limit")
    given = {field.name: value for field in fields(asked) if (value := getattr(asked, field.name)) is not None}
    del given["bad_texts"]
    resolved = {
        "bad_words": (*asked.bad_words, *dict.fromkeys(words)),
        "seed": _seed(asked.seed, request.resume, rng),
        "max_tokens": _clip(asked.max_tokens, min(limit, room)),
    }
    return SamplingParams(**(given | resolved))


def _choice(asked: int) -> int:
    if not 0 <= asked < MAX_CHOICES:
        raise InvalidRequest("choice", expected=f"a whole number from 0 to {MAX_CHOICES - 1}", got=asked)
    return asked


def _clip(asked: int | None, most: int) -> int:
    """``max_tokens`` as asked, cut to the room there is. What is below 1 is left for SamplingParams to refuse."""
    return most if asked is None else min(asked, most)


def _seed(asked: int | None, resume: Resume | None, rng: random.Random) -> int:
    if resume is None:
        return rng.getrandbits(SEED_BITS) if asked is None else asked
    if asked is not None and asked != resume.seed:
        raise InvalidRequest("sampling.seed", expected=f"the resumed answer's, {resume.seed}, or none", got=asked)
    return resume.seed


def _check_resume(resume: Resume, room: int) -> None:
    if len(resume.committed) > room:
        expected = f"at most the {room} tokens that fit after the prompt"
        raise InvalidRequest("resume.committed_token_ids", expected=expected, got=len(resume.committed))
    if not 0 < len(resume.session_id) <= MAX_SESSION_ID_CHARS:
        expected = f"the lost answer's, of 1 to {MAX_SESSION_ID_CHARS} characters"
        raise InvalidRequest("resume.session_id", expected=expected, got=resume.session_id)
    if not 0 <= resume.lease_epoch < MAX_LEASE_EPOCH:
        expected = f"the last one seen, below {MAX_LEASE_EPOCH}"
        raise InvalidRequest("resume.lease_epoch", expected=expected, got=resume.lease_epoch)


def _check_tokens(field: str, tokens: Sequence[int], model: VerifierInfo) -> None:
    worst = max(tokens, default=0)
    if worst >= model.vocab_size or min(tokens, default=0) < 0:
        raise InvalidRequest(field, expected=f"token ids from 0 to {model.vocab_size - 1}", got=worst)


def _check_prompt_logprobs(sampling: SamplingParams, prompt_len: int) -> None:
    if sampling.prompt_logprobs is not None and prompt_len * (sampling.prompt_logprobs + 1) > MAX_PROMPT_LOGPROBS:
        most = MAX_PROMPT_LOGPROBS // prompt_len - 1
        expected = f"at most {most} for a prompt of {prompt_len} tokens" if most >= 0 else "a shorter prompt beside it"
        raise InvalidRequest("prompt_logprobs", expected=expected, got=sampling.prompt_logprobs)


def _check_drafter(wanted: str, model: VerifierInfo, workers: Workers) -> None:
    """A drafter named by the request must be one that somebody offers; while nobody is known, it may yet come."""
    offered = workers.drafters(model)
    if wanted and offered and wanted not in offered:
        raise InvalidRequest("speculation.drafter", expected=f"one of {', '.join(offered)}", got=wanted)


def _finish(spec: SessionSpec, model: VerifierInfo, codec: TextCodec | None) -> Finish | None:
    """How a resumed answer had ended when its stream was lost, if it had. Without a tokenizer, its target will tell."""
    if not spec.committed or codec is None:
        return None
    eos, detokenizer = model.eos_token_ids, codec.detokenizer
    return answer_of(
        spec.sampling, spec.prompt, spec.committed, context_length=model.context_length, eos=eos,
        detokenizer=detokenizer,
    ).finish  # fmt: skip
