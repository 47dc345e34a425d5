"""Tokenizes a request's text inputs and checks them against the context length."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from paceline.text.chat import to_template_message
from paceline.text.codec import TextCodec
from paceline.types.errors import InvalidRequest
from paceline.types.requests import Content, Toolbox, ToolCalls, ToolResult


@dataclass(frozen=True, slots=True)
class RequestTexts:
    prompt: str | None = None
    messages: tuple[tuple[str, Content], ...] | None = None  # (role, content)
    words: tuple[str, ...] = ()  # each is encoded separately, without special tokens
    tools: Toolbox | None = None  # only with messages
    template_kwargs: str = ""  # a JSON object; only with messages

    @property
    def characters(self) -> int:
        """The tokenization cost in characters, including a fixed template overhead per message."""
        messages = self.messages or ()
        message_chars = sum(len(role) + 64 + sum(map(len, _texts_in(content))) for role, content in messages)
        tool_chars = len(self.tools.functions) if self.tools else 0
        return (
            len(self.prompt or "") + message_chars + tool_chars + len(self.template_kwargs) + sum(map(len, self.words))
        )


def _texts_in(content: Content) -> Iterator[str]:
    if isinstance(content, ToolCalls):
        yield from (call.name + call.arguments for call in content.calls)
    text = content.text if isinstance(content, ToolCalls | ToolResult) else content
    yield from (text,) if isinstance(text, str) else text


NO_TEXTS = RequestTexts()


@dataclass(frozen=True, slots=True)
class EncodedTexts:
    prompt: tuple[int, ...] = ()
    words: tuple[tuple[int, ...], ...] = ()


def encode(codec: TextCodec, texts: RequestTexts, context_length: int) -> EncodedTexts:
    """Encode a request's texts.

    Raises:
        InvalidRequest: the prompt does not fit into the context, or the chat template rejects it.
        Unsupported: the model has no chat template.
    """
    prompt: Sequence[int] = ()
    if texts.prompt is not None:
        require_text_fits(codec, texts.prompt, context_length)
        prompt = codec.encode(texts.prompt)
    elif texts.messages is not None:
        messages = [to_template_message(role, content) for role, content in texts.messages]
        text = codec.render_chat(messages, texts.tools, json.loads(texts.template_kwargs or "{}"))
        require_text_fits(codec, text, context_length)
        prompt = codec.encode(text, special=False)  # the template writes special tokens itself
    if texts.prompt is not None or texts.messages is not None:
        require_prompt_fits(len(prompt), context_length)  # fail before passing on an oversized token list
    return EncodedTexts(tuple(prompt), tuple(tuple(codec.encode(word, special=False)) for word in texts.words))


def require_text_fits(codec: TextCodec, text: str, context_length: int) -> None:
    """Raise InvalidRequest, without tokenizing, if the text is too long to fit under any tokenization."""
    max_token_chars = codec.characters_per_token
    if max_token_chars is not None and len(text) > max_token_chars * context_length:
        raise _length_error(f"a text of {len(text)} characters", context_length)


def require_prompt_fits(num_tokens: int, context_length: int) -> None:
    if not 0 < num_tokens < context_length:
        raise _length_error(num_tokens, context_length)


def _length_error(got: object, context_length: int) -> InvalidRequest:
    expected = f"1 to {context_length - 1} tokens (the model's context length is {context_length})"
    return InvalidRequest("prompt", expected=expected, got=got, hint="" if got else "send a non-empty prompt")
