"""Routes, checks and tokenises each prompt of a client request once, however many choices it has."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.threads.offload import offload
from paceline.common.types.capabilities import IMAGES
from paceline.common.types.deadline import Deadline
from paceline.common.types.errors import DeadlineExceeded, InvalidRequest, PacelineError
from paceline.common.types.images import SourceImage
from paceline.common.types.messages import Finish
from paceline.common.types.params import SpeculationMode
from paceline.common.types.requests import Model, Quota, Request
from paceline.common.types.workers import VerifierInfo
from paceline.router.affinity_index import AffinityIndex
from paceline.router.chat.formats import chat_format_of
from paceline.router.chat.media import media_refusal
from paceline.router.chat.turn import ChatTurn
from paceline.router.images.chat import ChatImages, prepare_images
from paceline.router.images.selection import select_notes
from paceline.router.images.uploads import ImageUploads
from paceline.router.placement.ticket import Work
from paceline.router.resolve import (
    check_prompt_options,
    engine_options,
    new_session_id,
    resolve,
    resolve_model,
    texts_to_encode,
)
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.router.rounds.workers.table import Workers
from paceline.router.routes.fallback import possible_attempts
from paceline.router.routes.table import RouteTable, Routing
from paceline.router.sampling_defaults import with_model_defaults
from paceline.router.tenants.metering import PromptSize
from paceline.router.validation import check_count
from paceline.text.codec import TextCodec
from paceline.text.encoding import NO_TEXTS, EncodedTexts, RequestTexts
from paceline.text.pool import INLINE_CHARACTERS, TextPool

CHARACTERS_PER_TOKEN = 4  # typical of English; the final charge uses the true count
MAX_INLINE_CHARACTERS = 8 * INLINE_CHARACTERS  # over all prompts of a batch
NO_IMAGES = ChatImages()


@dataclass(frozen=True, slots=True)
class PreparationContext:
    """The parts of a router that preparing a request needs."""

    config: RouterConfig
    workers: Workers
    codecs: Callable[[str], TextCodec | None]  # by fingerprint
    texts: TextPool
    images: ImageUploads
    routes: RouteTable | None
    affinity: AffinityIndex | None
    models: Callable[[str, Quota], Iterable[Model]]  # that a tenant may use
    rng: random.Random
    clock: Callable[[], float]


@dataclass(frozen=True, slots=True)
class CheckedPrompt:
    """One prompt on one model, before it is tokenised."""

    model: VerifierInfo
    codec: TextCodec | None
    turn: ChatTurn
    texts: RequestTexts
    max_work: Work
    audit_cache: dict[str, Any]  # see ``RequestFact.prompt_cache``
    image_notes: Mapping[SourceImage, str]  # see ``select_notes``


class Preparation:
    """The work that the choices of one client request share. The first to need a step does it, and the others wait."""

    def __init__(self, context: PreparationContext) -> None:
        self._context = context
        self._running: dict[Hashable, asyncio.Event] = {}
        self._results: dict[Hashable, object] = {}
        self._num_characters = 0

    async def once[T](self, key: Hashable, step: Callable[[], Awaitable[T]]) -> T:
        """Return the result of the step with this key, or raise its error."""
        while key in self._running:  # all wake together, so a full queue refuses a request before any choice starts
            await self._running[key].wait()
        if key not in self._results:
            self._running[key] = asyncio.Event()
            try:
                self._results[key] = await step()
            except PacelineError as error:
                self._results[key] = error
            finally:
                self._running.pop(key).set()
        if isinstance(result := self._results[key], PacelineError):
            raise result
        return cast(T, result)

    async def route(self, request: Request) -> Routing | None:
        if (routes := self._context.routes) is None:
            return None
        return await self.once(("route", request.prompt_index), partial(routes.choose, request))

    def model(self, request: Request) -> VerifierInfo:
        usable = partial(self._context.models, request.tenant, request.quota)
        return resolve_model(request, self._context.workers, usable)

    async def check(self, request: Request) -> CheckedPrompt:
        """Run the checks that need no tokens, and plan the tool calls."""
        return await self.once(("check", request.prompt_index, request.model), partial(self._check, request))

    async def resolve(self, request: Request, deadline: Deadline) -> tuple[SessionSpec, Finish | None]:
        """Return the choice's session, and the finish reason if it resumes an output that had already ended."""
        key = "resolve", request.prompt_index, request.model
        spec, finish = await self.once(key, partial(self._resolve, request, deadline))
        if spec.choice != request.choice:
            spec = replace(spec, choice=request.choice, session_id=new_session_id(self._context.rng))
        return spec, finish

    async def sizes(self, requests: Sequence[Request], deadline: Deadline) -> list[PromptSize]:
        """Resolve the prompts of all choices, so that an invalid one fails the request before any has output."""
        num_choices = Counter(request.prompt_index for request in requests)
        sizes: dict[int, PromptSize] = {}
        for request in requests:
            if request.prompt_index not in sizes:
                specs = await self._possible_sessions(request, deadline)
                sizes[request.prompt_index] = PromptSize(
                    max(len(spec.prompt) for spec in specs),
                    max(max(spec.sampling.max_tokens, len(spec.committed)) for spec in specs),
                    num_choices[request.prompt_index],
                )
                await asyncio.sleep(0)  # short prompts are tokenised inline
        return list(sizes.values())

    async def _possible_sessions(self, request: Request, deadline: Deadline) -> list[SessionSpec]:
        """A model that fails here keeps its error, so none that a reservation left out can answer later."""
        routing = await self.route(request)
        specs: list[SessionSpec] = []
        errors: list[PacelineError] = []
        for index, attempt in enumerate([request] if routing is None else possible_attempts(request, routing)):
            try:
                specs.append((await self.resolve(attempt, deadline))[0])
            except PacelineError as error:
                if not index and isinstance(error, InvalidRequest) and self._context.workers.serves(attempt.model, ()):
                    raise
                errors.append(error)
            if specs and not request.quota.budgets:  # only a reservation needs the fallbacks' sizes
                break
        if not specs:
            raise errors[0]
        return specs

    async def _check(self, request: Request) -> CheckedPrompt:
        context, config = self._context, self._context.config
        model = self.model(request)
        codec = context.codecs(model.codec_fingerprint)
        request = with_model_defaults(request, model, codec, config)
        options = engine_options(request)
        if request.images and context.workers.takes_images(model.model_id):
            options[IMAGES] = len(request.images)
        if options:
            # Its context may be shorter than other engines'.
            model = context.workers.resolve(model.model_id, options, model.model_digest)
            codec = context.codecs(model.codec_fingerprint)
        image_notes = self._image_notes(request, model)
        check_prompt_options(request, model, codec)
        plan = partial(ChatTurn, request, chat_format_of(model.model_id, codec, config), config.reasoning_format)
        turn = await offload(request.tenant, plan, num_bytes=_planned_bytes(request))
        texts = texts_to_encode(turn, codec)
        if texts.messages is not None:
            rewrites = request.speculation.mode is not SpeculationMode.OFF
            texts = replace(texts, cache_scope=request.cache_scope, rewrites=rewrites)
        max_work = estimate_max_work(request, texts, config.max_tokens_limit or model.context_length)
        if model.images is not None and request.resume is None:
            image_tokens = model.images.max_tokens * (len(request.images) - len(image_notes))
            image_tokens = min(image_tokens, model.context_length)
            max_work = Work(max_work.prompt_tokens + image_tokens, max_work.output_tokens)
        if (limit := request.prompt_options.max_tokens(model.context_length)) is not None and request.resume is None:
            max_work = Work(min(max_work.prompt_tokens, limit), max_work.output_tokens)
        return CheckedPrompt(model, codec, turn, texts, max_work, {}, image_notes)

    def _image_notes(self, request: Request, model: VerifierInfo) -> Mapping[SourceImage, str]:
        max_images = self._context.config.max_images
        if request.resume is None:
            return select_notes(request.images, model, max_images) if request.images else {}
        check_count("resume.images", len(request.resume.images), max_images)
        if request.resume.images and model.images is None:
            raise media_refusal("resume.images", "image", model.text_only_reason)
        return {}

    async def images(self, request: Request) -> ChatImages:
        """Decode a prompt's images, and have a verifier process them."""
        prompt = await self.check(request)
        if not request.images:
            return NO_IMAGES
        text_tokens = (prompt.texts.characters - len(prompt.texts.prediction)) // CHARACTERS_PER_TOKEN
        prepare = partial(prepare_images, request, prompt.image_notes, prompt.model, self._context.images, text_tokens)
        return replace(await self.once(("images", request.model), prepare), codec=prompt.codec)

    async def _resolve(self, request: Request, deadline: Deadline) -> tuple[SessionSpec, Finish | None]:
        context, prompt = self._context, await self.check(request)
        model, codec, turn = prompt.model, prompt.codec, prompt.turn
        try:
            async with self._within(deadline):
                images = await self.images(request)
                encoded = await self._encode(request, prompt, images.add_to(prompt.texts))
            spec, finish = resolve(
                turn.request,
                encoded,
                model,
                codec,
                config=context.config,
                workers=context.workers,
                rng=context.rng,
                turn=turn,
            )
            if request.resume is not None:
                spec = replace(spec, images=images.in_resumed_prompt(request, request.resume))
            elif request.images:
                spec = replace(spec, images=images.in_prompt(encoded.image_starts), omitted_images=images.omitted)
        except InvalidRequest as error:
            raise turn.name_field(error) from None
        if context.affinity is not None and len(context.workers.verifiers) > 1:
            spec = replace(spec, cached_tokens=await context.affinity.lookup(spec.cache_scope, spec.cache_prompt))
        return spec, finish

    async def _encode(self, request: Request, prompt: CheckedPrompt, texts: RequestTexts) -> EncodedTexts:
        codec, context_length = prompt.codec, prompt.model.context_length
        if codec is None or texts == NO_TEXTS:
            return EncodedTexts()
        # A fallback often has the same tokenizer, but images depend on the model.
        model = request.model if request.images else ""
        truncates = bool(texts.prediction) and texts.truncate_prediction
        key = "encode", request.prompt_index, prompt.model.codec_fingerprint, context_length, truncates, model
        self._num_characters += texts.characters
        inline = self._num_characters <= MAX_INLINE_CHARACTERS
        encode = partial(self._context.texts.encode, codec, texts, context_length, request.tenant, inline=inline)
        return await self.once(key, encode)

    @asynccontextmanager
    async def _within(self, deadline: Deadline) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(deadline.timeout_s(self._context.clock())):
                yield
        except TimeoutError:
            raise DeadlineExceeded("the deadline passed while the prompt was being tokenised") from None


def estimate_max_work(request: Request, texts: RequestTexts, max_tokens: int) -> Work:
    """Estimate a request's maximum work before tokenisation. ``max_tokens`` is the output's default and limit."""
    token_ids: Sequence[int] = request.resume.prompt_tokens if request.resume else request.tokens or ()
    requested = request.sampling.max_tokens  # a value out of range is rejected later
    output_tokens = max_tokens if requested is None else min(max(requested, 1), max_tokens)
    prompt_chars = texts.characters - len(texts.prediction)
    return Work(len(token_ids) + prompt_chars // CHARACTERS_PER_TOKEN, output_tokens)


def _planned_bytes(request: Request) -> int:
    """Return the size of the JSON that ``ChatTurn`` parses."""
    tools, grammar = request.tools, request.sampling.grammar
    schema_bytes = len(tools.functions) + (len(grammar.source) if grammar else 0) if tools else 0
    return schema_bytes + len(request.template_kwargs)
