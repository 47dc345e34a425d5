"""Bodies of OpenAI's endpoints -> requests. ClosedBody: a field nobody knows is refused by name, as is a wrong type.

Beyond OpenAI's fields: ``top_k``, ``min_p``, ``stop_token_ids``, ``ignore_eos``, ``verification_mode``,
``relaxed_acceptance``, vLLM's ``repetition_penalty``, ``min_tokens``, ``bad_words``, ``prompt_logprobs``,
``return_token_ids``, ``return_tokens_as_token_ids``, ``chat_template_kwargs`` and structured output (``http_grammar``),
``speculation: {mode, max_draft_tokens, drafter}`` and ``stream_options.include_provenance``; ``seed`` is unsigned, 64
bit. Ranges are checked where the request is resolved (``SamplingParams``), once for both ingresses.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, FiniteFloat
from pydantic_core import PydanticCustomError

from paceline.router.context import checked_id, role_of
from paceline.router.http.closed import ClosedBody, validate
from paceline.router.http.fields import (
    CHAT_NEUTRAL,
    COMPLETION_NEUTRAL,
    MESSAGE_NEUTRAL,
    biases,
    template_kwargs,
    text_of,
    token_ids,
    without_neutral,
    words,
)
from paceline.router.http.grammar import grammar_of
from paceline.router.http.tools import ToolUse, calls_of, result_of, tool_use
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.params import SpeculationMode, SpeculationParams, VerificationMode
from paceline.types.requests import MAX_CHOICES, Content, SamplingRequest, Text, ToolCalls, ToolResult

COMPLETION_MAX_TOKENS = 16  # OpenAI's default for completions; chats run to the server's limit
MAX_ANSWERS = 1024  # to one request, of all its prompts

Prompt = str | tuple[int, ...]  # text or token ids


@dataclass(frozen=True, slots=True)
class Wanted:
    """What a body asks for."""

    model: str
    sampling: SamplingRequest
    speculation: SpeculationParams
    stream: bool
    include_usage: bool
    include_provenance: bool = False
    usage_so_far: bool = False  # in every chunk
    n: int = 1  # choices, for each prompt
    token_ids: bool = False  # log probabilities tell tokens by their ids
    return_token_ids: bool = False  # of prompt and answer, beside the text
    prompt_logprobs: bool = False  # are told beside the answer
    echo: bool = False  # the prompt is told before the answer, with its log probabilities if the answer has them
    only_echo: bool = False  # and nothing else; the one token that is sampled all the same is not told
    prompts: tuple[Prompt, ...] = ()
    messages: tuple[tuple[str, Content], ...] | None = None
    tools: ToolUse | None = None
    template_kwargs: str = ""  # a JSON object
    request_id: str = ""

    @property
    def answers(self) -> int:
        """To all prompts."""
        return self.n * max(1, len(self.prompts))


def _check_text(value: str) -> str:
    try:
        value.encode("utf-8")
    except UnicodeEncodeError:
        raise PydanticCustomError("text", "text, without lone surrogates") from None
    return value


_Text = Annotated[str, AfterValidator(_check_text)]


class _StreamOptions(ClosedBody):
    include_usage: bool | None = None
    include_provenance: bool | None = None  # ours: who wrote each token
    continuous_usage_stats: bool | None = None
    include_obfuscation: Literal[False] | None = None  # padding against traffic analysis, which we do not do


class _Speculation(ClosedBody):
    mode: Literal["auto", "off", "fixed"] | None = None
    max_draft_tokens: int | None = None
    drafter: _Text | None = None
    continuations: bool | None = None


class _Body(ClosedBody):
    """What both endpoints take."""

    model: _Text = ""
    max_tokens: int | None = None
    temperature: FiniteFloat | None = None
    top_p: FiniteFloat | None = None
    top_k: int | None = None
    min_p: FiniteFloat | None = None
    presence_penalty: FiniteFloat | None = None
    frequency_penalty: FiniteFloat | None = None
    repetition_penalty: FiniteFloat | None = None
    logit_bias: Any = None
    min_tokens: int | None = None
    bad_words: Any = None
    prompt_logprobs: int | None = None
    return_tokens_as_token_ids: bool | None = None
    return_token_ids: bool | None = None
    n: int | None = Field(default=None, ge=1, le=MAX_CHOICES)
    seed: int | None = None
    stop: Any = None
    stop_token_ids: Any = None
    ignore_eos: bool | None = None
    verification_mode: Literal["agreement", "rejection"] | None = None
    relaxed_acceptance: FiniteFloat | None = None
    speculation: _Speculation | None = None
    response_format: dict[str, Any] | None = None
    structured_outputs: dict[str, Any] | None = None
    guided_json: Any = None
    guided_regex: Any = None
    guided_choice: Any = None
    guided_grammar: Any = None
    stream: bool | None = None
    stream_options: _StreamOptions | None = None
    request_id: str | None = None
    # Without effect on the answer:
    user: str | None = None
    metadata: dict[str, Any] | None = None
    safety_identifier: str | None = None
    prompt_cache_key: str | None = None
    session_id: str | None = None
    length_penalty: FiniteFloat | None = None  # of beam search, which is refused
    spaces_between_special_tokens: bool | None = None  # there are none in a text
    truncation_side: Literal["left", "right"] | None = None  # of a prompt that is truncated, which is refused
    return_token_offsets: bool | None = None  # where prompts are rendered and not answered
    return_mm_kwargs: bool | None = None  # there, too
    mm_payload: Literal["tensors", "none"] | None = None  # there, too
    stream_interval: int | None = Field(default=None, ge=1)  # chunks are rounds


class CompletionBody(_Body):
    prompt: Any
    echo: bool | None = None
    best_of: int | None = None
    logprobs: int | None = None


class _Message(ClosedBody):
    role: str
    content: Any


class ChatBody(_Body):
    messages: list[dict[str, Any]] = Field(min_length=1)
    max_completion_tokens: int | None = None
    logprobs: bool | None = None
    top_logprobs: int | None = None
    tools: Any = None
    tool_choice: Any = None
    parallel_tool_calls: bool | None = None
    chat_template_kwargs: dict[str, Any] | None = None


COMPLETION_FIELDS = CompletionBody.model_fields.keys() | COMPLETION_NEUTRAL
CHAT_FIELDS = ChatBody.model_fields.keys() | CHAT_NEUTRAL


def parse_completion(body: Mapping[str, Any]) -> Wanted:
    """The body of ``/v1/completions``. Raises InvalidRequest naming the field."""
    parsed = validate(CompletionBody, without_neutral(body, COMPLETION_NEUTRAL))
    prompts = _prompts(parsed.prompt)
    max_tokens = COMPLETION_MAX_TOKENS if parsed.max_tokens is None else parsed.max_tokens
    if parsed.best_of is not None and parsed.best_of != (parsed.n or 1):
        hint = "every choice is drawn by itself, and none is thrown away"
        raise InvalidRequest("best_of", expected=f"n, {parsed.n or 1}", got=parsed.best_of, hint=hint)
    wanted = _wanted(parsed, max_tokens, parsed.logprobs, prompts=prompts)
    if wanted.answers > MAX_ANSWERS:
        raise InvalidRequest("prompt", expected=f"at most {MAX_ANSWERS} answers in all", got=wanted.answers)
    return _echoing(wanted) if parsed.echo else wanted


def parse_chat(body: Mapping[str, Any]) -> Wanted:
    """The body of ``/v1/chat/completions``. Raises InvalidRequest naming the field."""
    parsed = validate(ChatBody, without_neutral(body, CHAT_NEUTRAL))
    messages = tuple(_message(message, f"messages.{index}") for index, message in enumerate(parsed.messages))
    old, new = parsed.max_tokens, parsed.max_completion_tokens
    if old is not None and new is not None and old != new:
        raise InvalidRequest("max_tokens", expected="max_completion_tokens alone, or the same value", got=old)
    if parsed.top_logprobs and not parsed.logprobs:
        raise InvalidRequest("top_logprobs", expected="logprobs true beside it", got=parsed.top_logprobs)
    logprobs = (parsed.top_logprobs or 0) if parsed.logprobs else None
    called = any(isinstance(content, ToolCalls | ToolResult) for _, content in messages)
    tools = tool_use(parsed.tools, parsed.tool_choice, parsed.parallel_tool_calls, called=called)
    wanted = _wanted(parsed, old if new is None else new, logprobs, messages=messages)
    return replace(wanted, tools=tools, template_kwargs=template_kwargs(parsed.chat_template_kwargs))


def _echoing(wanted: Wanted) -> Wanted:
    """With the prompt before the answer. A prompt alone costs the one step that reads it."""
    sampling = wanted.sampling
    if sampling.prompt_logprobs is None:
        sampling = replace(sampling, prompt_logprobs=sampling.logprobs)
    if sampling.max_tokens != 0:
        return replace(wanted, echo=True, sampling=sampling)
    alone = replace(sampling, max_tokens=1, min_tokens=None)
    return replace(
        wanted, echo=True, only_echo=True, sampling=alone, speculation=SpeculationParams(SpeculationMode.OFF)
    )


def _wanted(
    body: _Body,
    max_tokens: int | None,
    logprobs: int | None,
    *,
    prompts: tuple[Prompt, ...] = (),
    messages: tuple[tuple[str, Content], ...] | None = None,
) -> Wanted:
    options = body.stream_options
    if options is not None and not body.stream:
        raise InvalidRequest("stream_options", expected="stream true beside it", got=f"stream {body.stream}")
    if body.stream and body.prompt_logprobs is not None:
        raise InvalidRequest("prompt_logprobs", expected="stream false beside it", got=body.prompt_logprobs)
    mode = body.verification_mode
    return Wanted(
        model=body.model,
        sampling=SamplingRequest(
            temperature=body.temperature,
            top_k=0 if body.top_k == -1 else body.top_k,
            top_p=body.top_p,
            min_p=body.min_p,
            presence_penalty=body.presence_penalty,
            frequency_penalty=body.frequency_penalty,
            repetition_penalty=body.repetition_penalty,
            logit_bias=biases(body.logit_bias),
            min_tokens=body.min_tokens,
            bad_texts=words(body.bad_words),
            logprobs=logprobs,
            prompt_logprobs=body.prompt_logprobs,
            seed=None if body.seed == -1 else body.seed,
            max_tokens=max_tokens,
            stop=_stop(body.stop),
            stop_token_ids=() if body.stop_token_ids is None else token_ids(body.stop_token_ids, "stop_token_ids"),
            ignore_eos=body.ignore_eos,
            verification_mode=VerificationMode[mode.upper()] if mode else None,
            relaxed_acceptance=body.relaxed_acceptance,
            grammar=grammar_of(body.response_format, body.structured_outputs, _guided(body)),
        ),
        speculation=_speculation(body.speculation or _Speculation()),
        stream=bool(body.stream),
        include_usage=bool(options and options.include_usage),
        include_provenance=bool(options and options.include_provenance),
        usage_so_far=bool(options and options.include_usage and options.continuous_usage_stats),
        n=body.n or 1,
        token_ids=bool(body.return_tokens_as_token_ids),
        return_token_ids=bool(body.return_token_ids),
        prompt_logprobs=body.prompt_logprobs is not None,
        prompts=prompts,
        messages=messages,
        request_id=checked_id(body.request_id or "", "request_id"),
    )


def _guided(body: _Body) -> dict[str, Any]:
    names = ("guided_json", "guided_regex", "guided_choice", "guided_grammar")
    return {name: getattr(body, name) for name in names}


def _prompts(value: object) -> tuple[Prompt, ...]:
    """Text or token ids, or a list of either."""
    several = isinstance(value, list) and value and not isinstance(value[0], int)
    prompts = value if several else [value]
    assert isinstance(prompts, list), prompts
    if len(prompts) > MAX_ANSWERS:
        raise InvalidRequest("prompt", expected=f"at most {MAX_ANSWERS} prompts", got=len(prompts))
    return tuple(map(_prompt, prompts))


def _prompt(value: object) -> Prompt:
    if isinstance(value, str):
        return text_of(value, "prompt")
    if not isinstance(value, list) or not value:
        raise InvalidRequest("prompt", expected="a string or a list of token ids", got=value)
    return token_ids(value, "prompt")


def _stop(value: object) -> tuple[str, ...]:
    if value is None:
        return ()
    texts = value if isinstance(value, list) else [value]
    return tuple(text_of(text, "stop") for text in texts)


def _speculation(body: _Speculation) -> SpeculationParams:
    return SpeculationParams(
        mode=SpeculationMode(body.mode or "auto"),
        max_draft_tokens=body.max_draft_tokens,
        drafter=body.drafter or "",
        continuations=body.continuations is not False,
    )


def _message(message: Mapping[str, Any], path: str) -> tuple[str, Content]:
    role, calls = message.get("role"), message.get("tool_calls")
    if role == "tool":
        said = _said(message, path, "tool_call_id", "name")
        return role, result_of(
            _content(said.content, f"{path}.content"), message.get("tool_call_id"), message.get("name"), path
        )
    if role == "assistant" and calls:
        said = _said({"content": None, **message}, path, "tool_calls")
        text = "" if said.content is None else _content(said.content, f"{path}.content")
        return role, calls_of(text, calls, f"{path}.tool_calls")
    said = _said(message, path)
    return role_of(said.role, f"{path}.role"), _content(said.content, f"{path}.content")


def _said(message: Mapping[str, Any], path: str, *of_tools: str) -> _Message:
    """What any message has, without the fields that one about tools has beside it."""
    rest = {name: value for name, value in message.items() if name not in of_tools}
    return validate(_Message, without_neutral(rest, MESSAGE_NEUTRAL, f"{path}."), f"{path}.")


def _content(value: object, field: str) -> Text:
    if not isinstance(value, list):
        return text_of(value, field)
    return tuple(_part(part, f"{field}.{index}") for index, part in enumerate(value))


def _part(part: object, field: str) -> str:
    if not isinstance(part, dict):
        raise InvalidRequest(field, expected="a content part", got=part)
    kind = part.get("type")
    if isinstance(kind, str) and kind in {"image_url", "input_audio", "file", "refusal"}:
        raise Unsupported(f"{field}.type", got=kind)
    if kind != "text" or set(part) != {"type", "text"}:
        raise InvalidRequest(field, expected='{"type": "text", "text": …}', got=list(part))
    return text_of(part["text"], f"{field}.text")
