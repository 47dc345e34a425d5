"""Tokenizes a request's text inputs and checks them against the context length."""

import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain

from paceline.common.types.chat import CONTEXT_LIMIT
from paceline.common.types.errors import CONTEXT_LENGTH_EXCEEDED, Described, InvalidRequest
from paceline.common.types.images import MARKER, ImageTokens
from paceline.common.types.params import MAX_PREDICTION_TOKENS, PREDICTION_SEPARATOR
from paceline.common.types.requests import (
    DEFAULT_PROMPT_OPTIONS,
    Content,
    MessageBody,
    PromptOptions,
    Text,
    Toolbox,
    ToolResult,
)
from paceline.text.chat import to_template_message
from paceline.text.codec import TextCodec
from paceline.text.image_prompt import encode_with_images
from paceline.text.infill import encode_infill
from paceline.text.prefill import ReasoningPrefill
from paceline.text.rewriting import encode_rewritten
from paceline.text.token_cache import TokenCache
from paceline.text.tools.formats import FORMATS, JSON

NOT_IN_PROMPT = 2**32 - 1
COUNTED_EXCESS = 16_384  # tokens beyond a limit that are still counted, so that an error can say how many to remove
_LINE_END = re.compile(r"\r\n?|\n")


@dataclass(frozen=True, slots=True)
class RequestTexts:
    prompt: str | None = None
    messages: tuple[tuple[str, Content], ...] | None = None  # (role, content)
    words: tuple[str, ...] = ()  # bad words; each is encoded separately, without special tokens
    tools: Toolbox | None = None  # only with messages
    template_kwargs: str = ""  # a JSON object; only with messages
    reasoning_prefill: ReasoningPrefill | None = None  # follows the generation prompt
    prediction: str = ""
    truncate_prediction: bool = False  # if it is too long, instead of rejecting it
    options: PromptOptions = DEFAULT_PROMPT_OPTIONS
    cache_scope: str = ""
    rewrites: bool = False  # also encode the messages as a tool call would quote them, if there are tools
    images: tuple[tuple[str, ImageTokens], ...] = ()  # by their markers in the messages

    @property
    def characters(self) -> int:
        """The tokenization cost in characters, including a fixed template overhead per message."""
        messages = self.messages or ()
        message_chars = sum(len(role) + 64 + sum(map(len, _texts_in(content))) for role, content in messages)
        tool_chars = len(self.tools.functions) if self.tools else 0
        texts = (self.prompt or "", self.options.suffix or "", self.template_kwargs, self.prediction, *self.words)
        reasoning_chars = len(self.reasoning_prefill.text) if self.reasoning_prefill else 0
        return message_chars + tool_chars + reasoning_chars + sum(map(len, texts))


def _texts_in(content: Content) -> Iterator[str]:
    if isinstance(content, MessageBody):
        yield from (call.name + call.arguments for call in content.calls)
        yield content.reasoning + content.name
    text = content.text if isinstance(content, MessageBody | ToolResult) else content
    yield from (text,) if isinstance(text, str) else text


NO_TEXTS = RequestTexts()


def replace_markers(content: Content, notes: Mapping[str, str]) -> Content:
    """Replace the markers of some images with their notes."""
    if isinstance(content, MessageBody | ToolResult):
        return replace(content, text=_with_notes(content.text, notes))
    return _with_notes(content, notes)


def _with_notes(text: Text, notes: Mapping[str, str]) -> Text:
    noted = partial(MARKER.sub, lambda found: notes.get(found[0], found[0]))
    return noted(text) if isinstance(text, str) else tuple(map(noted, text))


@dataclass(frozen=True, slots=True)
class EncodedTexts:
    prompt: tuple[int, ...] = ()
    words: tuple[tuple[int, ...], ...] = ()
    prediction: tuple[int, ...] = ()  # see PREDICTION_SEPARATOR
    rewritten_prompt: tuple[int, ...] = ()
    image_starts: tuple[int, ...] = ()  # for each image of the texts; ``NOT_IN_PROMPT`` if truncation removed it


def encode(codec: TextCodec, texts: RequestTexts, context_length: int, cache: TokenCache | None = None) -> EncodedTexts:
    """Encode a request's texts.

    Raises:
        InvalidRequest: the prompt or the prediction is too long, or the chat template rejects the messages.
        Unsupported: the model has no chat template.
    """
    prompt, others = encode_with_raw_prompt(codec, texts, context_length, cache or TokenCache())
    return replace(others, prompt=tuple(prompt))


def encode_with_raw_prompt(
    codec: TextCodec, texts: RequestTexts, context_length: int, cache: TokenCache
) -> tuple[Sequence[int], EncodedTexts]:
    """Like ``encode``, but return the prompt apart. A chat's is an array, whose bytes can be sent as they are."""
    prompt: Sequence[int] = ()
    image_starts: tuple[int, ...] = ()
    if texts.prompt is not None:
        special = texts.options.add_special_tokens is not False
        prompt = _encode_prompt(codec, texts.prompt, texts.options, context_length, "prompt", special=special)
    elif texts.messages is not None:
        messages = [to_template_message(role, body) for role, body in texts.messages]
        ending = texts.options.chat_ending
        text = codec.render_chat(messages, texts.tools, json.loads(texts.template_kwargs or "{}"), ending)
        if texts.reasoning_prefill is not None and ending is None:
            text = texts.reasoning_prefill.after(text)
        special = bool(texts.options.add_special_tokens)  # the template writes special tokens itself
        if texts.images or any(marker in text for marker in codec.image_markers):
            prompt, image_starts = _encode_image_chat(codec, text, texts, context_length, cache)
        elif special or texts.options.suffix or texts.options.max_tokens(context_length) is not None:
            prompt = _encode_prompt(codec, text, texts.options, context_length, "messages", special=special)
        else:
            require_text_fits(codec, text, context_length, "messages")
            prompt = cache.encode_chat(codec, text, texts.cache_scope, context_length + COUNTED_EXCESS)
    if texts.prompt is not None or texts.messages is not None:
        # Fail before passing on an oversized token list.
        field = "prompt" if texts.messages is None else "messages"
        if len(prompt) >= context_length:
            raise _length_error(field, _counted(prompt, context_length), context_length)
        require_prompt_fits(len(prompt), context_length, field)
    words = tuple(tuple(codec.encode(word, special=False)) for word in texts.words)
    prediction = _encode_prediction(codec, texts, context_length) if texts.prediction else ()
    return prompt, EncodedTexts((), words, prediction, _rewrite(codec, texts, cache), image_starts)


def _counted(tokens: Sequence[int], limit: int) -> int | Described:
    """Return the length of a text whose encoding was told to stop at ``COUNTED_EXCESS`` beyond the limit."""
    most = limit + COUNTED_EXCESS
    return len(tokens) if len(tokens) <= most else Described(f"more than {most}")


def _tokens_needed(options: PromptOptions, context_length: int) -> int:
    """Return how many of a prompt's first tokens decide the result. Keeping its end takes all."""
    keeps_end = options.max_tokens(context_length) is not None and options.truncation_side != "right"
    return sys.maxsize if keeps_end else context_length + COUNTED_EXCESS


def _encode_image_chat(
    codec: TextCodec, text: str, texts: RequestTexts, context_length: int, cache: TokenCache
) -> tuple[Sequence[int], tuple[int, ...]]:
    """Return the prompt and ``image_starts``. Truncation removes an image whole."""
    limit = texts.options.max_tokens(context_length)
    if limit is None:
        require_text_fits(codec, text, context_length, "messages")
    tokens, starts = encode_with_images(
        codec,
        text,
        dict(texts.images),
        lambda part, max_tokens: cache.encode_chat(codec, part, texts.cache_scope, max_tokens),
        _tokens_needed(texts.options, context_length),
    )
    if len(starts) < len(texts.images):
        raise InvalidRequest("messages", problem="the model's chat template leaves out an image")
    leading, trailing = codec.added_around if texts.options.add_special_tokens else ((), ())
    tokens = [*leading, *tokens, *trailing]
    spans = [(len(leading) + starts[marker], len(image.tokens)) for marker, image in texts.images]
    first, end = 0, len(tokens)
    if limit is not None and texts.options.truncation_side == "right":
        end = next((start for start, length in spans if start < limit < start + length), limit)
    elif limit is not None:
        cut = max(0, end - limit)
        first = next((start + length for start, length in spans if start < cut < start + length), cut)
    return tokens[first:end], tuple(start - first if first <= start < end else NOT_IN_PROMPT for start, _ in spans)


def _rewrite(codec: TextCodec, texts: RequestTexts, cache: TokenCache) -> tuple[int, ...]:
    if not texts.rewrites or texts.tools is None:
        return ()
    read = (content for role, content in reversed(texts.messages or ()) if role in {"user", "tool"})
    escapes = FORMATS[texts.tools.form or JSON].escapes_strings
    encode_text = partial(cache.encode, codec, scope=texts.cache_scope)
    return encode_rewritten(chain.from_iterable(map(_texts_in, read)), encode_text, escapes=escapes)


def _encode_prompt(
    codec: TextCodec, text: str, options: PromptOptions, context_length: int, field: str, *, special: bool
) -> Sequence[int]:
    limit, needed = options.max_tokens(context_length), _tokens_needed(options, context_length)
    if limit is None:
        require_text_fits(codec, text + (options.suffix or ""), context_length, field)
        if options.suffix:
            return encode_infill(codec, text, options.suffix, special=special, max_tokens=needed)
        return codec.encode(text, special=special, max_tokens=needed)
    if codec.characters_per_token is not None:
        max_chars = 2 * codec.characters_per_token * context_length  # the cut is far from the tokens that are kept
        text = text[:max_chars] if options.truncation_side == "right" else text[-max_chars:]
    tokens = codec.encode(text, special=special, max_tokens=needed)
    leading = codec.added_around[0] if special and options.truncation_side is None else ()
    if 0 < len(leading) < limit < len(tokens):
        return [*leading, *tokens[len(leading) - limit :]]
    return truncate(tuple(tokens), options, context_length)


def truncate(tokens: tuple[int, ...], options: PromptOptions, context_length: int) -> tuple[int, ...]:
    if (limit := options.max_tokens(context_length)) is None:
        return tokens
    return tokens[:limit] if options.truncation_side == "right" else tokens[-limit:]


def _encode_prediction(codec: TextCodec, texts: RequestTexts, context_length: int) -> tuple[int, ...]:
    """Encode the prediction as given, with LF and with CRLF, since only the output shows which the model writes."""
    text = texts.prediction
    limit = min(context_length, MAX_PREDICTION_TOKENS)
    max_chars = limit * (codec.characters_per_token or len(text))
    if texts.truncate_prediction:
        text = text[:max_chars]
        tokens = tuple(codec.encode(text, special=False, max_tokens=limit)[:limit])
    else:
        tokens = _encode_whole_prediction(codec, text, limit, max_chars)
    for line_end in ("\n", "\r\n"):
        if (variant := _LINE_END.sub(line_end, text)) != text:
            tokens += (PREDICTION_SEPARATOR, *codec.encode(variant, special=False, max_tokens=limit)[:limit])
    return tokens


def _encode_whole_prediction(codec: TextCodec, text: str, limit: int, max_chars: int) -> tuple[int, ...]:
    expected, hint = f"at most {limit} tokens", "send only the text that the output should repeat"
    if len(text) > max_chars:
        got = Described(f"a text of {len(text)} characters")
        raise InvalidRequest("prediction", expected=expected, got=got, hint=hint)
    tokens = codec.encode(text, special=False, max_tokens=limit + COUNTED_EXCESS)
    if len(tokens) > limit:
        raise InvalidRequest("prediction", expected=expected, got=_counted(tokens, limit), hint=hint)
    return tuple(tokens)


def require_text_fits(codec: TextCodec, text: str, context_length: int, field: str = "prompt") -> None:
    """Raise InvalidRequest, without tokenizing, if the text is too long to fit under any tokenization."""
    max_token_chars = codec.characters_per_token
    if max_token_chars is not None and len(text) > max_token_chars * context_length:
        raise _length_error(field, Described(f"a text of {len(text)} characters"), context_length)


def require_prompt_fits(num_tokens: int, context_length: int, field: str = "prompt") -> None:
    if not 0 < num_tokens < context_length:
        raise _length_error(field, num_tokens, context_length)


def _length_error(field: str, got: int | Described, context_length: int) -> InvalidRequest:
    expected = f"1 to {context_length - 1} tokens (the model's context length is {context_length})"
    if not got:
        return InvalidRequest(field, expected=expected, got=got, hint="send a non-empty prompt")
    # Frameworks recognise the error by Anthropic's wording and by OpenAI's, and then shorten the history.
    hint = f"the prompt is too long. This model's {CONTEXT_LIMIT} is {context_length} tokens"
    return InvalidRequest(field, expected=expected, got=got, hint=hint, code=CONTEXT_LENGTH_EXCEEDED)
