"""Request options and their conversion to protobuf.

Obvious mistakes are rejected here to save a round trip. The server's validation is authoritative.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypedDict
from urllib.parse import quote

from paceline_client import _checks as checks
from paceline_client._chat import Tool
from paceline_client._chat_requests import MessageLike, add_message, build_chat_options
from paceline_client._errors import Described, InvalidRequestError
from paceline_client._proto import generation_pb2
from paceline_client._sampling import build_sampling
from paceline_client._schemas import dump_schema

_TRACEPARENT = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}(?:-[!-~]*)?")
_REQUEST_ID = re.compile(r"[A-Za-z0-9._:-]{0,128}")
_MODES = {
    "auto": generation_pb2.SPECULATION_MODE_AUTO,
    "off": generation_pb2.SPECULATION_MODE_OFF,
    "fixed": generation_pb2.SPECULATION_MODE_FIXED,
}


@dataclass(frozen=True, slots=True)
class Speculation:
    """Speculative decoding settings. In agreement mode they affect only speed, never the output.

    An invalid field raises ``InvalidRequestError``.
    """

    mode: Literal["auto", "off", "fixed"] = "auto"
    """"auto" lets the server decide, "off" disables speculation, and "fixed" always drafts ``max_draft_tokens``."""
    max_draft_tokens: int | None = None
    """The draft tokens per round (K), 0 to 64. None lets the server choose. Required in "fixed" mode."""
    drafter: str = ""
    """One of ``Model.drafters``, or empty to let the server choose."""
    continuations: bool = True
    """Whether the server may draft from your earlier completions, and store this one for later drafts."""

    def __post_init__(self) -> None:
        if self.mode not in _MODES:
            raise checks.invalid("speculation.mode", expected="auto, off or fixed", got=self.mode)
        if self.max_draft_tokens is not None:
            checks.integer("speculation.max_draft_tokens", self.max_draft_tokens, 0, 64, "a whole number, 0 to 64")
        elif self.mode == "fixed":
            raise InvalidRequestError("speculation.max_draft_tokens: it is required when speculation.mode is fixed")
        if len(checks.text("speculation.drafter", self.drafter)) > 64:
            raise checks.invalid("speculation.drafter", expected="a name of at most 64 characters", got=self.drafter)
        checks.boolean("speculation.continuations", self.continuations)


class RequestOptions(TypedDict, total=False):
    """The keyword arguments of every request. Omitted or None options use the server's defaults."""

    model: str
    """A model id from ``models()``. It may be empty if the server has only one model."""
    temperature: float | None
    """The sampling temperature, 0 to 100. 0 means greedy decoding."""
    top_k: int | None
    """Sample from the k most likely tokens. 0 disables the limit."""
    top_p: float | None
    """Sample from the smallest set of tokens whose total probability reaches this value, in (0, 1]."""
    min_p: float | None
    """Exclude tokens whose probability is below this fraction of the top token's, 0 to 1."""
    seed: int | None
    """The sampling seed, 0 to 2^64 - 1. If omitted, the server draws one and reports it in ``started``."""
    max_tokens: int | None
    """The maximum number of tokens to generate, at least 1."""
    stop: Sequence[str] | None
    """Strings that stop generation. They may contain special tokens."""
    include_stop_str_in_output: bool | None
    """Whether the text ends with the stop string or stop token. By default it ends before them."""
    skip_special_tokens: bool | None
    """Whether special tokens are left out of the text, as they are by default."""
    stop_token_ids: Sequence[int] | None
    """Token ids that stop generation, in addition to the model's end-of-sequence tokens."""
    ignore_eos: bool | None
    """Whether to continue after an end-of-sequence token."""
    repetition_penalty: float | None
    """Penalises tokens in the prompt or output: positive logits are divided by it, negative ones multiplied. It must
    be in (0, 10]."""
    presence_penalty: float | None
    """Subtracted from the logit of every token that is already in the output, -2 to 2."""
    frequency_penalty: float | None
    """Subtracted from a token's logit once for each occurrence in the output, -2 to 2."""
    logit_bias: Mapping[int, float] | None
    """Maps token ids to a bias that is added to their logits, -100 to 100."""
    min_tokens: int | None
    """Suppress stop tokens until this many tokens have been generated. Stop strings still apply."""
    bad_words: Sequence[Sequence[int]] | None
    """Sequences of token ids that must not be generated."""
    logprobs: int | None
    """Return the log probability of each output token and of this many top tokens, 0 to 20."""
    prompt_logprobs: int | None
    """Like ``logprobs``, for every prompt token except the first."""
    verification_mode: Literal["agreement", "rejection"] | None
    """"agreement" gives the same output whatever is drafted. "rejection" accepts more draft tokens at temperatures
    above 0; it preserves the distribution, but the sampled output depends on the drafts."""
    relaxed_acceptance: float | None
    """Also accept draft tokens with at least this fraction of the top token's probability, in (0, 1]. This is lossy;
    the response's ``lossy`` reports whether it changed a token."""
    json_schema: str | Mapping[str, Any] | None
    """Constrain the output to a JSON schema. Set at most one of ``json_schema``, ``regex`` and ``grammar``."""
    regex: str | None
    """Constrain the whole output to match a regular expression."""
    grammar: str | None
    """Constrain the output to a Lark grammar."""
    grammar_prefix: str | None
    """The beginning of the constrained text, if the prompt ends with it. The output completes it."""
    choice: int
    """Selects one of several different samples for the same seed, 0 to 127. For n completions, make n calls."""
    speculation: Speculation | None
    """The speculative decoding settings."""
    prediction: str | None
    """Text that much of the output is expected to repeat, such as a file to edit. The server drafts from it."""
    add_special_tokens: bool | None
    """Whether the tokenizer adds tokens such as BOS. By default it does for a text, but not for messages."""
    truncate_prompt_tokens: int | None
    """Keep at most this many prompt tokens. -1 keeps as many as leave room for one output token."""
    truncation_side: Literal["left", "right"] | None
    """The side to cut. By default it is the left, but a BOS token that the tokenizer added is kept."""
    cache_salt: str | None
    """A secret of 1 to 1,024 characters. Only your requests with the same salt share cached prompts and outputs."""
    request_id: str
    """Identifies the request in traces and the audit log. The server generates one if it is empty."""
    timeout: float | None
    """The time limit in seconds, including retries. None uses the client's timeout."""
    traceparent: str
    """The caller's W3C trace context, forwarded unchanged."""
    baggage: Mapping[str, str]
    """W3C baggage, for traces. Guardrails read ``paceline.domain``; the audit log keeps ``paceline.prompt_version``."""


class GenerateOptions(RequestOptions, total=False):
    """The keyword arguments of ``generate`` and ``stream``, besides those of ``RequestOptions``."""

    messages: Sequence[MessageLike] | None
    """Replaces ``prompt``. Each has ``content`` and a ``role``. The output is not parsed; ``chat`` does that."""
    suffix: str | None
    """The text after the completion. It needs a text prompt, and a model with fill-in-the-middle tokens."""


class ChatOptions(RequestOptions, total=False):
    """The keyword arguments of ``chat`` and ``chat_stream``, besides those of ``RequestOptions``."""

    tools: Sequence[Tool | Mapping[str, Any]] | None
    """The functions that the model may call, as ``Tool`` objects or in OpenAI's format."""
    tool_choice: Literal["auto", "none", "required"] | Tool | None
    """Whether the model calls tools. A ``Tool`` requires one call of that tool."""
    parallel_tool_calls: bool | None
    """Whether the response may have several calls. It may by default."""
    reasoning_effort: Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"] | None
    """How much a reasoning model thinks. "none" turns reasoning off."""
    thinking_token_budget: int | None
    """The maximum number of reasoning tokens, after which the model must answer."""
    chat_template_kwargs: Mapping[str, Any] | None
    """Extra variables of the model's chat template."""


def build_request(prompt: str | Sequence[int] | None, options: GenerateOptions) -> generation_pb2.GenerateRequest:
    """Build the protobuf request. Raises InvalidRequestError for a bad value and TypeError for an unknown option."""
    _require_known(options, GenerateOptions.__annotations__)
    request = _build_common(options)
    _set_input(request, prompt, options.get("messages"))
    return request


def build_chat_request(
    messages: Sequence[MessageLike], response_type: type | None, options: ChatOptions
) -> generation_pb2.GenerateRequest:
    """Like ``build_request``, for a chat whose output is parsed."""
    _require_known(options, ChatOptions.__annotations__)
    request = _build_common(options)
    _set_input(request, None, messages)
    request.chat_options.CopyFrom(build_chat_options(options))
    if response_type is not None:
        if request.sampling.HasField("grammar"):
            raise InvalidRequestError("response_type: it cannot be combined with json_schema, regex or grammar")
        request.sampling.grammar.json_schema = dump_schema("response_type", response_type)
    return request


def _require_known(options: RequestOptions, known: Collection[str]) -> None:
    if unknown := options.keys() - set(known):
        raise TypeError(f"options: expected some of {', '.join(sorted(known))}; got {', '.join(sorted(unknown))}")


def _build_common(options: RequestOptions) -> generation_pb2.GenerateRequest:
    request = generation_pb2.GenerateRequest(
        model=checks.text("model", options.get("model", "")),
        sampling=build_sampling(options),
        request_id=_check_request_id(options.get("request_id", "")),
        choice=checks.integer("choice", options.get("choice", 0), 0, 127, "a whole number from 0 to 127"),
    )
    if (prediction := options.get("prediction")) is not None:
        request.prediction = checks.text("prediction", prediction)
    if (cache_salt := options.get("cache_salt")) is not None:
        request.cache_salt = checks.text("cache_salt", cache_salt)
    _set_prompt_options(request.prompt_options, options)
    speculation = options.get("speculation")
    if speculation is not None:
        if not isinstance(speculation, Speculation):
            raise checks.invalid(
                "speculation", expected="a Speculation", got=speculation, hint='Speculation(mode="off")'
            )
        request.speculation.mode = _MODES[speculation.mode]
        request.speculation.drafter = speculation.drafter
        if not speculation.continuations:
            request.speculation.continuations = False
        if speculation.max_draft_tokens is not None:
            request.speculation.max_draft_tokens = speculation.max_draft_tokens
    return request


def _set_prompt_options(message: generation_pb2.PromptOptions, options: Mapping[str, Any]) -> None:
    if (add := options.get("add_special_tokens")) is not None:
        message.add_special_tokens = checks.boolean("add_special_tokens", add)
    if (limit := options.get("truncate_prompt_tokens")) is not None:
        expected = "a positive number of tokens, or -1"
        message.truncate_prompt_tokens = checks.integer("truncate_prompt_tokens", limit, -1, 2**63 - 1, expected)
    for name in ("truncation_side", "suffix"):
        if options.get(name) is not None:
            setattr(message, name, checks.text(name, options[name]))


def check_timeout(value: float) -> float:
    return checks.real("timeout", value, checks.MIN_POSITIVE, sys.float_info.max, "seconds above 0")


def baggage_metadata(options: RequestOptions) -> tuple[tuple[str, str], ...]:
    baggage = options.get("baggage", {})
    if not isinstance(baggage, Mapping):
        raise checks.invalid("baggage", expected="a mapping of strings to strings", got=baggage)
    members = ("=".join(quote(checks.text("baggage", part), safe="") for part in pair) for pair in baggage.items())
    return (("baggage", ",".join(members)),) if baggage else ()


def check_traceparent(value: str) -> str:
    """Require a W3C traceparent or an empty string."""
    if not isinstance(value, str) or (value and not _TRACEPARENT.fullmatch(value)):
        expected = "version-traceid-parentid-flags in lower-case hex"
        raise checks.invalid("traceparent", expected=expected, got=value, hint="pass the W3C header unchanged")
    return value


def _set_input(
    request: generation_pb2.GenerateRequest,
    prompt: str | Sequence[int] | None,
    messages: Sequence[MessageLike] | None,
) -> None:
    if (prompt is None) == (messages is None):
        got = "neither" if prompt is None else "both"
        raise InvalidRequestError(f"prompt: expected either prompt or messages, got {got}; pass one of them")
    if messages is not None:
        for message in messages:
            add_message(request, message)
        if not request.chat.messages:
            raise checks.invalid("messages", expected="at least one message", got=messages)
    elif isinstance(prompt, str):
        request.text = checks.text("prompt", prompt)
    elif isinstance(prompt, (bytes, Mapping)):
        raise checks.invalid(
            "prompt", expected="text or token ids", got=Described(type(prompt).__name__), hint="decode bytes first"
        )
    else:
        request.tokens.ids.extend(checks.token_ids("prompt", () if prompt is None else prompt))
        if not request.tokens.ids:
            raise checks.invalid("prompt", expected="at least one token id", got=prompt)


def _check_request_id(value: str) -> str:
    if not _REQUEST_ID.fullmatch(checks.text("request_id", value)):
        raise checks.invalid("request_id", expected="at most 128 of A-Z a-z 0-9 . _ : -", got=value[:160])
    return value
