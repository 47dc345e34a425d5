"""vLLM's endpoints around a model's tokenizer, which ``lm-eval`` and planners ask: text to token ids and back."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Literal

from paceline.router.backend import Backend
from paceline.router.http.closed import ClosedBody, validate
from paceline.router.http.fields import text_of, token_ids
from paceline.router.http.requests import parse_chat
from paceline.text.codec import TextCodec
from paceline.text.encoding import RequestTexts, encode, require_text_fits
from paceline.text.pool import TextPool
from paceline.types.errors import InvalidRequest, Unsupported

_READ_AT_ONCE = 4096  # token ids; others have their turn then
_ANY_LENGTH = 2**31  # what doesn't fit into a context may be counted all the same


class TokenizeBody(ClosedBody):
    """Either a prompt or a chat's messages."""

    model: str = ""
    prompt: str | None = None
    messages: list[dict[str, Any]] | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    add_special_tokens: bool | None = None
    return_token_strs: Literal[False] | None = None
    add_generation_prompt: Literal[True] | None = None


class DetokenizeBody(ClosedBody):
    """Token ids."""

    model: str = ""
    tokens: Any


class Tokenizers:
    """The tokenizers of the models served.

    Args:
        texts: encodes what takes long; None encodes everything here.
    """

    def __init__(self, backend: Backend, texts: TextPool | None) -> None:
        self._backend, self._texts = backend, texts

    async def tokenize(self, body: Mapping[str, Any]) -> dict[str, Any]:
        """``POST /tokenize``. Raises InvalidRequest naming the field, and what ``TextPool.encode`` raises."""
        asked = validate(TokenizeBody, body)
        codec, context_length = self._codec(asked.model)
        if (asked.prompt is None) == (asked.messages is None):
            raise InvalidRequest("prompt", expected="either a prompt or messages", got=sorted(body))
        if asked.messages is not None:
            if asked.add_special_tokens:
                raise Unsupported("add_special_tokens", got=True, hint="a chat's template writes them")
            chat = parse_chat({"messages": asked.messages, "chat_template_kwargs": asked.chat_template_kwargs})
            tokens = await self._encode(
                codec, RequestTexts(messages=chat.messages, template_kwargs=chat.template_kwargs)
            )
        else:
            text = text_of(asked.prompt, "prompt")
            require_text_fits(codec, text, context_length)
            special = asked.add_special_tokens is not False
            tokens = await self._encode(codec, RequestTexts(text) if special and text else RequestTexts(words=(text,)))
        return {"count": len(tokens), "max_model_len": context_length, "tokens": tokens, "token_strs": None}

    async def detokenize(self, body: Mapping[str, Any]) -> dict[str, str]:
        """``POST /detokenize``; special tokens are spelled out."""
        asked = validate(DetokenizeBody, body)
        codec, _ = self._codec(asked.model)
        tokens = token_ids(asked.tokens, "tokens")
        reader, parts = codec.detokenizer((), special=True), list[str]()
        for begin in range(0, len(tokens), _READ_AT_ONCE):
            parts += map(reader.feed, tokens[begin : begin + _READ_AT_ONCE])
            await asyncio.sleep(0)
        return {"prompt": "".join(parts) + reader.flush()}

    def info(self, model: str) -> dict[str, Any]:
        """``GET /tokenizer_info``: special tokens by name, and the chat template."""
        codec, context_length = self._codec(model)
        names = {name: codec.special_tokens.get(name) for name in ("bos_token", "eos_token", "pad_token", "unk_token")}
        return names | {"model_max_length": context_length, "chat_template": codec.chat_template}

    def _codec(self, model: str) -> tuple[TextCodec, int]:
        codec, context_length = self._backend.codec(model)
        if codec is None:
            raise Unsupported("model", got=model, hint="this model's target offers no tokenizer")
        return codec, context_length

    async def _encode(self, codec: TextCodec, texts: RequestTexts) -> list[int]:
        if self._texts is None:
            encoded = encode(codec, texts, _ANY_LENGTH)
        else:
            encoded = await self._texts.encode(codec, texts, _ANY_LENGTH)
        return [*encoded.prompt, *(token for word in encoded.words for token in word)]
