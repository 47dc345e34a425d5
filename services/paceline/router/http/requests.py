"""Parses the request bodies of ``/v1/completions`` and ``/v1/chat/completions``.

``docs/api.md`` lists the fields, including vLLM's and Paceline's extensions. Value ranges are checked later by
``SamplingParams``, so that the HTTP and gRPC frontends share those checks.
"""

import re
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, FiniteFloat
from pydantic_core import PydanticCustomError

from paceline.common.types.cache_salt import digest_cache_salt, narrow_scope
from paceline.common.types.chat import ChatOptions
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.images import SourceImage
from paceline.common.types.params import (
    MAX_BAD_WORDS,
    MAX_STOP_STRING_CHARS,
    SpeculationMode,
    SpeculationParams,
    VerificationMode,
)
from paceline.common.types.requests import (
    BAD_WORD_FORMS,
    DEFAULT_PROMPT_OPTIONS,
    MAX_CHOICES,
    PromptOptions,
    Request,
    SamplingRequest,
    Toolbox,
)
from paceline.common.types.response_ids import safe_request_id
from paceline.router.chat.ending import parse_ending
from paceline.router.chat.media import Media
from paceline.router.chat.messages import Messages, drop_unknown_message_fields, parse_content, parse_messages
from paceline.router.chat.options import dump_template_kwargs
from paceline.router.http.chat_tools import parse_chat_tools
from paceline.router.http.fields import CHAT_NEUTRAL, COMPLETION_NEUTRAL, drop_neutral_fields
from paceline.router.http.foreign_fields import translate_foreign
from paceline.router.http.grammar import parse_grammar
from paceline.router.http.reasoning_options import ReasoningFields, parse_reasoning
from paceline.router.http.unknown_fields import FieldFilter
from paceline.router.http.validation import StrictBody, parse_token_ids, validate
from paceline.router.request_warnings import Warnings
from paceline.router.validation import parse_text
from paceline.text.reasoning import THINKING_SWITCHES

COMPLETION_MAX_TOKENS = 16  # OpenAI's default for text completions; chat completions default to the server's limit
_NO_LIMIT = (-1, -2)  # as max_tokens, in llama.cpp and Ollama
MAX_TOTAL_CHOICES = 1024  # per request, over all its prompts
_TOKEN_ID = re.compile("0|[1-9][0-9]{0,9}", re.ASCII)
_GUIDED_FIELDS = ("guided_json", "guided_regex", "guided_choice", "guided_grammar")

Prompt = str | tuple[int, ...]  # text or token ids


@dataclass(frozen=True, slots=True)
class ParsedRequest:
    model: str
    sampling: SamplingRequest
    speculation: SpeculationParams
    stream: bool
    include_usage: bool
    include_provenance: bool = False
    continuous_usage: bool = False  # report usage in every chunk
    n: int = 1  # choices per prompt
    requested_max_tokens: int | None = None  # None if ``sampling`` has a default
    tokens_as_ids: bool = False  # show tokens as "token_id:N" in log probabilities
    return_token_ids: bool = False
    return_prompt_logprobs: bool = False
    echo: bool = False  # prepend the prompt to the output, with its log probabilities if the output has them
    discards_output: bool = False  # only the prompt is computed; one token is still sampled
    prompts: tuple[Prompt, ...] = ()
    messages: Messages | None = None
    images: tuple[SourceImage, ...] = ()
    tools: Toolbox | None = None
    custom_tools: frozenset[str] = frozenset()  # the names of those that take free text
    namespaced_tools: Mapping[str, tuple[str, str]] = field(default_factory=dict)  # namespace and name, by flat name
    chat: ChatOptions | None = None
    has_default_effort: bool = False  # clients send the default of their API to any model, so it gets no warning
    template_kwargs: str = ""  # a JSON object
    request_id: str = ""
    id_nonce: str = ""  # precedes the request's id within the response's
    grammar_field: str = ""
    prediction: str | None = None
    prompt_options: PromptOptions = DEFAULT_PROMPT_OPTIONS
    cache_salt: str = ""
    end_user: str = ""
    warnings: Warnings = field(default_factory=Warnings, compare=False)  # more follow once the model is known
    client_field: Callable[[str], str] = str  # maps a field of a chat completion to that of the API that was called

    @property
    def has_round_events(self) -> bool:
        """Whether each round has its own server-sent event, for a client that looks at single tokens."""
        return self.include_provenance or self.return_token_ids or self.sampling.logprobs is not None

    def to_request(self) -> Request:
        """Return the router's request, without the text prompt and what identifies the caller."""
        return Request(
            model=self.model,
            messages=self.messages,
            images=self.images,
            tools=self.tools,
            template_kwargs=self.template_kwargs,
            chat=self.chat,
            sampling=self.sampling,
            grammar_field=self.grammar_field,
            speculation=self.speculation,
            prediction=self.prediction or "",
            prompt_options=self.prompt_options,
            cache_salt=self.cache_salt,
            end_user=self.end_user,
        )

    def client_error(self, error: Exception) -> Exception:
        """Return an error from the router with the field that the client sent."""
        return error.renamed(self.client_field(error.field)) if isinstance(error, InvalidRequest) else error

    @property
    def num_choices(self) -> int:
        return self.n * max(1, len(self.prompts))


def _check_text(value: str) -> str:
    try:
        value.encode("utf-8")
    except UnicodeEncodeError:
        raise PydanticCustomError("text", "valid Unicode text without lone surrogates") from None
    return value


_Text = Annotated[str, AfterValidator(_check_text)]


class _StreamOptions(StrictBody):
    include_usage: bool | None = None
    include_provenance: bool | None = None  # Paceline's extension: report the source of each token
    continuous_usage_stats: bool | None = None
    include_obfuscation: bool | None = None  # padding against traffic analysis is not implemented


class _Speculation(StrictBody):
    mode: Literal["auto", "off", "fixed"] | None = None
    max_draft_tokens: int | None = None
    drafter: _Text | None = None
    continuations: bool | None = None


class _Prediction(StrictBody):
    type: Literal["content"]
    content: Any


class _Body(StrictBody):
    """The fields common to text and chat completions."""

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
    skip_special_tokens: bool | None = Field(None, description="Leave special tokens out of the text. Default: true.")
    include_stop_str_in_output: bool | None = Field(None, description="Keep the stop string or stop token in the text.")
    add_special_tokens: bool | None = Field(None, description="Add tokens such as BOS. Default: true, except in chats.")
    truncate_prompt_tokens: int | None = Field(None, description="Keep this many prompt tokens; -1 keeps all that fit.")
    truncation_side: Literal["left", "right"] | None = Field(
        None, description="Default: left, but keeping a BOS token."
    )
    cache_salt: str | None = Field(None, description="Share cached data only with requests that have the same salt.")
    verification_mode: Literal["agreement", "rejection"] | None = None
    relaxed_acceptance: FiniteFloat | None = None
    speculation: _Speculation | None = None
    prediction: dict[str, Any] | None = None
    response_format: dict[str, Any] | None = None
    structured_outputs: dict[str, Any] | None = None
    guided_json: Any = None
    guided_regex: Any = None
    guided_choice: Any = None
    guided_grammar: Any = None
    stream: bool | None = None
    stream_options: _StreamOptions | None = None
    request_id: str | None = None
    user: str | None = Field(None, description="The end user. Their answers are never drafts for another.")
    safety_identifier: str | None = Field(None, description="Names the end user, like `user`.")
    metadata: dict[str, Any] | None = Field(None, description="Its `user_id` names the end user, like `user`.")
    # The remaining fields cannot change the output, and are ignored.
    client_metadata: dict[str, Any] | None = None
    cache_control: dict[str, Any] | None = None
    prompt_cache_key: str | None = None
    prompt_cache_options: dict[str, Any] | None = None
    prompt_cache_retention: str | None = None
    session_id: str | None = None
    routed_experts_prompt_start: int | None = None  # the experts are never returned
    length_penalty: FiniteFloat | None = None  # applies to beam search, which is rejected
    spaces_between_special_tokens: bool | None = None  # no spaces are ever inserted
    # vLLM uses the next three only when it renders a prompt without generating.
    return_token_offsets: bool | None = None
    return_mm_kwargs: bool | None = None
    mm_payload: Literal["tensors", "none"] | None = None
    stream_interval: int | None = Field(default=None, ge=1)  # each round is one chunk


class CompletionBody(_Body):
    prompt: Any
    suffix: _Text | None = Field(None, description="The text after the completion, for fill-in-the-middle models.")
    echo: bool | None = None
    best_of: int | None = None
    logprobs: int | None = None


class ChatBody(ReasoningFields, _Body):
    messages: list[dict[str, Any]] = Field(min_length=1)
    max_completion_tokens: int | None = None
    logprobs: bool | None = None
    top_logprobs: int | None = None
    tools: Any = None
    tool_choice: Any = None
    parallel_tool_calls: bool | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    add_generation_prompt: bool | None = Field(None, description="Begin a new turn. Default: true, unless continuing.")
    continue_final_message: bool | None = Field(None, description="Continue the last message, an assistant's.")
    audio: Any = None  # matters only with a modality that is rejected
    media_io_kwargs: dict[str, Any] | None = None
    mm_processor_kwargs: dict[str, Any] | None = None


COMPLETION_FIELDS = CompletionBody.model_fields.keys() | COMPLETION_NEUTRAL
CHAT_FIELDS = ChatBody.model_fields.keys() | CHAT_NEUTRAL


def parse_completion(body: Mapping[str, Any], field_filter: FieldFilter | None = None) -> ParsedRequest:
    return _parse_translated(_parse_completion, body, COMPLETION_FIELDS, field_filter or FieldFilter())


def parse_chat(body: Mapping[str, Any], field_filter: FieldFilter | None = None) -> ParsedRequest:
    return _parse_translated(_parse_chat, body, CHAT_FIELDS, field_filter or FieldFilter())


def _parse_translated(
    parse: Callable[[Mapping[str, Any], FieldFilter], ParsedRequest],
    body: Mapping[str, Any],
    names: Set[str],
    field_filter: FieldFilter,
) -> ParsedRequest:
    own = translate_foreign(body, names, ignores_unknown=field_filter.policy == "warn")
    origins = own.origins  # the request outlives the body
    try:
        parsed = parse(field_filter.known(own.values, names), field_filter)
    except InvalidRequest as error:
        raise error.renamed(origins.client_field(error.field)) from None
    return replace(parsed, client_field=lambda field: origins.client_field(parsed.client_field(field)))


def _parse_completion(body: Mapping[str, Any], field_filter: FieldFilter) -> ParsedRequest:
    fields = validate(CompletionBody, drop_neutral_fields(body, COMPLETION_NEUTRAL, field_filter.warnings))
    prompts = _parse_prompts(fields.prompt)
    max_tokens = COMPLETION_MAX_TOKENS if fields.max_tokens is None else _limit(fields.max_tokens)
    if fields.best_of is not None and fields.best_of != (fields.n or 1):
        hint = "choices are sampled independently, and all of them are returned"
        raise InvalidRequest("best_of", expected=f"the value of n ({fields.n or 1})", got=fields.best_of, hint=hint)
    if fields.suffix and fields.echo:
        raise InvalidRequest("suffix", problem="it cannot be combined with echo", hint="join the texts on the client")
    parsed = _parse_common(fields, max_tokens, fields.logprobs)
    parsed = replace(
        parsed,
        requested_max_tokens=_limit(fields.max_tokens),
        prompts=prompts,
        prompt_options=replace(parsed.prompt_options, suffix=fields.suffix),
        warnings=field_filter.warnings,
    )
    if parsed.num_choices > MAX_TOTAL_CHOICES:
        expected = f"at most {MAX_TOTAL_CHOICES} choices in total (prompts times n)"
        raise InvalidRequest("prompt", expected=expected, got=parsed.num_choices)
    return _with_echo(parsed) if fields.echo else parsed


def _parse_chat(body: Mapping[str, Any], field_filter: FieldFilter) -> ParsedRequest:
    if field_filter.policy == "warn":
        for path in drop_unknown_message_fields(body.get("messages")):
            field_filter.ignore(path)
    fields = validate(ChatBody, drop_neutral_fields(body, CHAT_NEUTRAL, field_filter.warnings))
    media = Media(field_filter.warnings)
    messages = parse_messages(fields.messages, media=media)
    media.refuse_processor_options(body)
    max_tokens = _limit(fields.max_completion_tokens)
    if max_tokens is None:
        max_tokens = _limit(fields.max_tokens)
    if _limit(fields.max_tokens) not in (None, max_tokens):
        raise InvalidRequest("max_tokens", expected="the same value as max_completion_tokens", got=fields.max_tokens)
    if fields.top_logprobs and not fields.logprobs:
        raise InvalidRequest("top_logprobs", problem="it requires logprobs=true", hint="set that, or leave it out")
    logprobs = (fields.top_logprobs or 0) if fields.logprobs else None
    tools = parse_chat_tools(fields.tools, fields.tool_choice, fields.parallel_tool_calls, field_filter.warnings)
    options, is_switched_on = parse_reasoning(fields)
    switches = dict.fromkeys(THINKING_SWITCHES, True) if is_switched_on else {}
    parsed = _parse_common(fields, max_tokens, logprobs)
    ending = parse_ending(
        fields.messages,
        messages,
        field_filter.warnings,
        continue_final_message=fields.continue_final_message,
        add_generation_prompt=fields.add_generation_prompt,
    )
    return replace(
        parsed,
        prompt_options=replace(parsed.prompt_options, chat_ending=ending),
        requested_max_tokens=max_tokens,
        messages=messages,
        images=tuple(media.images),
        tools=tools.toolbox,
        custom_tools=tools.custom_names,
        chat=replace(options, tools=tools.options),
        template_kwargs=dump_template_kwargs(switches | (fields.chat_template_kwargs or {})),
        warnings=field_filter.warnings,
        client_field=tools.client_field,
    )


def _limit(max_tokens: int | None) -> int | None:
    return None if max_tokens in _NO_LIMIT else max_tokens


def _with_echo(parsed: ParsedRequest) -> ParsedRequest:
    """Apply ``echo``. With ``max_tokens=0`` the request only scores its prompt, which costs one prefill."""
    sampling = parsed.sampling
    if sampling.prompt_logprobs is None:
        sampling = replace(sampling, prompt_logprobs=sampling.logprobs)
    if sampling.max_tokens != 0:
        return replace(parsed, echo=True, sampling=sampling)
    return without_output(replace(parsed, echo=True, sampling=sampling))


def without_output(parsed: ParsedRequest) -> ParsedRequest:
    sampling = replace(parsed.sampling, max_tokens=1, min_tokens=None)
    return replace(parsed, discards_output=True, sampling=sampling, speculation=SpeculationParams(SpeculationMode.OFF))


def _parse_common(body: _Body, max_tokens: int | None, logprobs: int | None) -> ParsedRequest:
    if body.stream and body.prompt_logprobs is not None:
        raise InvalidRequest("prompt_logprobs", problem="it requires stream=false", hint="set that, or leave it out")
    options = body.stream_options if body.stream else None
    speculation = body.speculation or _Speculation()
    stop_token_ids = [] if body.stop_token_ids is None else body.stop_token_ids
    guided = {name: getattr(body, name) for name in _GUIDED_FIELDS}
    grammar_field, grammar = parse_grammar(body.response_format, body.structured_outputs, guided)
    return ParsedRequest(
        grammar_field=grammar_field,
        model=body.model,
        sampling=SamplingRequest(
            temperature=body.temperature,
            top_k=0 if body.top_k == -1 else body.top_k,
            top_p=body.top_p,
            min_p=body.min_p,
            presence_penalty=body.presence_penalty,
            frequency_penalty=body.frequency_penalty,
            repetition_penalty=body.repetition_penalty,
            logit_bias=_parse_logit_bias(body.logit_bias),
            min_tokens=body.min_tokens,
            bad_texts=_parse_bad_words(body.bad_words),
            logprobs=logprobs,
            prompt_logprobs=body.prompt_logprobs,
            seed=None if body.seed == -1 else body.seed,
            max_tokens=max_tokens,
            stop=_parse_stop(body.stop),
            stop_token_ids=parse_token_ids(stop_token_ids, "stop_token_ids"),
            ignore_eos=body.ignore_eos,
            skip_special_tokens=body.skip_special_tokens,
            include_stop_str_in_output=body.include_stop_str_in_output,
            verification_mode=VerificationMode[body.verification_mode.upper()] if body.verification_mode else None,
            relaxed_acceptance=body.relaxed_acceptance,
            grammar=grammar,
        ),
        speculation=SpeculationParams(
            mode=SpeculationMode(speculation.mode or "auto"),
            max_draft_tokens=speculation.max_draft_tokens,
            drafter=speculation.drafter or "",
            continuations=speculation.continuations is not False,
        ),
        prediction=None if body.prediction is None else _parse_prediction(body.prediction),
        prompt_options=PromptOptions(body.add_special_tokens, body.truncate_prompt_tokens, body.truncation_side),
        cache_salt=digest_cache_salt(body.cache_salt),
        end_user=narrow_scope(body.user or "", body.safety_identifier or "", _user_id(body.metadata)),
        stream=bool(body.stream),
        include_usage=bool(options and options.include_usage),
        include_provenance=bool(options and options.include_provenance),
        continuous_usage=bool(options and options.include_usage and options.continuous_usage_stats),
        n=body.n or 1,
        tokens_as_ids=bool(body.return_tokens_as_token_ids),
        return_token_ids=bool(body.return_token_ids),
        return_prompt_logprobs=body.prompt_logprobs is not None,
        request_id=safe_request_id(body.request_id or ""),
    )


def _user_id(metadata: Mapping[str, Any] | None) -> str:
    """Anthropic's API names the end user there."""
    user_id = (metadata or {}).get("user_id")
    return "" if user_id is None else str(user_id)


def _parse_prediction(value: Mapping[str, Any]) -> str:
    content = parse_content(validate(_Prediction, value, "prediction.").content, "prediction.content")
    return content if isinstance(content, str) else "".join(content)


def _parse_prompts(value: object) -> tuple[Prompt, ...]:
    """Accept a string, a list of token ids, or a list of such prompts."""
    prompts = value if isinstance(value, list) and value and not isinstance(value[0], int) else [value]
    if len(prompts) > MAX_TOTAL_CHOICES:
        raise InvalidRequest("prompt", expected=f"at most {MAX_TOTAL_CHOICES} prompts", got=len(prompts))
    return tuple(map(_parse_prompt, prompts))


def _parse_prompt(value: object) -> Prompt:
    if isinstance(value, str):
        return parse_text(value, "prompt")
    if not isinstance(value, list) or not value:
        raise InvalidRequest("prompt", expected="a string or a non-empty list of token ids", got=value)
    return parse_token_ids(value, "prompt")


def _parse_stop(value: object) -> tuple[str, ...]:
    if value is None:
        return ()
    return tuple(parse_text(text, "stop") for text in (value if isinstance(value, list) else [value]))


def _parse_logit_bias(value: object) -> tuple[tuple[int, float], ...]:
    """Return (token id, bias) pairs sorted by token id. The keys must be decimal token ids."""
    if value is None:
        return ()
    if not isinstance(value, dict):
        raise InvalidRequest("logit_bias", expected="an object that maps token ids to numbers", got=value)
    for key, bias in value.items():
        if not _TOKEN_ID.fullmatch(key) or int(key) >= 2**32:
            raise InvalidRequest("logit_bias", expected="token ids as keys", got=key)
        if isinstance(bias, bool) or not isinstance(bias, int | float) or not -100 <= bias <= 100:
            raise InvalidRequest("logit_bias", expected="numbers from -100 to 100", got=bias)
    return tuple(sorted((int(key), float(bias)) for key, bias in value.items()))


def _parse_bad_words(value: object) -> tuple[str, ...]:
    if value is None:
        return ()
    max_words = MAX_BAD_WORDS // BAD_WORD_FORMS
    if not isinstance(value, list) or len(value) > max_words:
        raise InvalidRequest("bad_words", expected=f"a list of at most {max_words} strings", got=value)
    for word in value:
        if not parse_text(word, "bad_words").strip() or len(word) > MAX_STOP_STRING_CHARS:
            raise InvalidRequest("bad_words", expected=f"words of 1 to {MAX_STOP_STRING_CHARS} characters", got=word)
    return tuple(value)
