"""vLLM's ``/tokenize``, ``/detokenize`` and ``/tokenizer_info`` endpoints, which clients such as ``lm-eval`` use."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Literal

from paceline.common.runtime.threads.offload import offload
from paceline.common.types.errors import Described, InvalidRequest, NotFound, Unsupported, quoted
from paceline.common.types.requests import PromptOptions, Request
from paceline.router.backend import Backend
from paceline.router.chat.turn import ChatTurn
from paceline.router.http.requests import ParsedRequest, parse_chat
from paceline.router.http.validation import StrictBody, parse_token_ids, validate
from paceline.router.resolve import texts_to_encode, unknown_model
from paceline.router.tenants.auth import Caller
from paceline.router.validation import parse_text
from paceline.text.codec import TextCodec
from paceline.text.encoding import RequestTexts, encode
from paceline.text.pool import INLINE_CHARACTERS, TextPool

_NO_TOKEN_LIMIT = 2**31  # clients may count more tokens than the context holds
_CHAT_FIELDS = (
    "messages",
    "tools",
    "chat_template_kwargs",
    "add_special_tokens",
    "add_generation_prompt",
    "continue_final_message",
)


class TokenizeBody(StrictBody):
    """The text to tokenize. Set either `prompt` or `messages`."""

    model: str = ""
    prompt: str | None = None
    messages: list[dict[str, Any]] | None = None
    tools: list[Any] | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    add_special_tokens: bool | None = None
    return_token_strs: Literal[False] | None = None
    add_generation_prompt: bool | None = None
    continue_final_message: bool | None = None


class DetokenizeBody(StrictBody):
    """The token ids to decode."""

    model: str = ""
    tokens: Any
    return_token_strs: bool | None = None


class TokenizerEndpoints:
    """Serves the tokenizer routes. Long texts are encoded in ``text_pool``, or inline if it is None."""

    def __init__(
        self, backend: Backend, text_pool: TextPool | None, caller: Caller, baggage: Mapping[str, str]
    ) -> None:
        self._backend = backend
        self._caller = caller
        self._baggage = baggage
        self._text_pool = text_pool

    async def tokenize(self, body: Mapping[str, Any]) -> dict[str, Any]:
        request = await offload(self._caller.tenant, partial(validate, TokenizeBody, body))
        # No rule applies: token ids must mean the same to /detokenize and as a prompt, whatever their text.
        model = await self._model(Request(model=request.model))
        codec, context_length = self._codec(model)
        if (request.prompt is None) == (request.messages is None):
            got = Described("neither" if request.prompt is None else "both")
            raise InvalidRequest("prompt", expected="either a prompt or messages", got=got)
        warnings: dict[str, object] = {}
        if request.messages is not None:
            chat_fields = {name: getattr(request, name) for name in _CHAT_FIELDS}
            parsed = await offload(self._caller.tenant, partial(parse_chat, chat_fields))
            tokens = await self._chat_prompt(parsed, model)
            warnings = parsed.warnings.as_extension()
        else:
            text = parse_text(request.prompt, "prompt")
            options = PromptOptions(add_special_tokens=request.add_special_tokens)
            tokens = await self._encode(codec, RequestTexts(text, options=options)) if text else []
        return {"count": len(tokens), "max_model_len": context_length, "tokens": tokens, "token_strs": None, **warnings}

    async def count_tokens(self, parsed: ParsedRequest) -> dict[str, Any]:
        prompt = await self._chat_prompt(parsed, await self._model(parsed.to_request()))
        return {"input_tokens": len(prompt)} | parsed.warnings.as_extension()

    async def count_input_tokens(self, parsed: ParsedRequest) -> dict[str, Any]:
        return {"object": "response.input_tokens"} | await self.count_tokens(parsed)

    async def _chat_prompt(self, parsed: ParsedRequest, model: str) -> Sequence[int]:
        """Return the prompt that a chat request would have."""
        codec, _ = self._codec(model)
        try:
            make_turn = partial(ChatTurn, parsed.to_request(), self._backend.chat_format(model))
            turn = await offload(self._caller.tenant, make_turn)
            texts = texts_to_encode(turn, codec)
            if parsed.images:
                request = self._caller.identify(replace(turn.request, model=model))
                chat = await self._backend.prepare_images(request)
                parsed.warnings.add_omitted(chat.omitted)
                codec, texts = chat.codec or codec, chat.add_to(texts)
            return await self._encode(codec, texts)
        except InvalidRequest as error:
            raise parsed.client_error(error) from None

    async def _encode(self, codec: TextCodec, texts: RequestTexts) -> Sequence[int]:
        if self._text_pool is not None and texts.characters > INLINE_CHARACTERS:
            return await self._text_pool.tokenize(codec, texts, _NO_TOKEN_LIMIT, self._caller.tenant)
        return list(encode(codec, texts, _NO_TOKEN_LIMIT).prompt)

    async def detokenize(self, body: Mapping[str, Any]) -> dict[str, Any]:
        """Decode token ids, including special tokens."""
        request = validate(DetokenizeBody, body)
        codec, _ = self._codec(await self._model(Request(model=request.model)))
        reader = codec.detokenizer((), special=True)

        def decode() -> dict[str, Any]:
            pieces = list(map(reader.feed, parse_token_ids(request.tokens, "tokens")))
            text = "".join(pieces) + reader.flush()
            return {"prompt": text, "token_strs": pieces} if request.return_token_strs else {"prompt": text}

        return await offload(self._caller.tenant, decode)

    async def info(self, model: str) -> dict[str, Any]:
        codec, context_length = self._codec(await self._model(Request(model=model)))
        names = {name: codec.special_tokens.get(name) for name in ("bos_token", "eos_token", "pad_token", "unk_token")}
        return names | {"model_max_length": context_length, "chat_template": codec.chat_template}

    async def _model(self, request: Request) -> str:
        caller = self._caller
        return await self._backend.tokenizer_model(
            replace(request, tenant=caller.tenant, quota=caller.quota, baggage=self._baggage)
        )

    def _codec(self, model: str) -> tuple[TextCodec, int]:
        try:
            codec, context_length = self._backend.codec(model)
        except NotFound:  # its message lists every model, and no route
            raise unknown_model(model, self._backend.models(self._caller.tenant, self._caller.quota)) from None
        if codec is None:
            problem = f"the verifier of {quoted(model)} provides no tokenizer"
            raise Unsupported("model", got=model, problem=problem, hint="tokenize on the client")
        return codec, context_length
