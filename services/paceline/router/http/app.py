"""The routes of the HTTP frontend."""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from importlib import metadata
from typing import Any, TypeVar

from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import ClientDisconnect
from starlette.requests import Request as HttpRequest
from starlette.responses import HTMLResponse
from starlette.types import ASGIApp

from paceline.config.router import RouterConfig, UnknownFields
from paceline.router.backend import Backend
from paceline.router.headers import REQUEST_ID_HEADER, merge_headers, parse_baggage, parse_trace_context
from paceline.router.http.aliases import MODEL_KEYS, ROUND_COUNTER_KEYS, with_aliases
from paceline.router.http.body import BodyReader
from paceline.router.http.choices import expand_choices
from paceline.router.http.completions import CompletionBuilder
from paceline.router.http.endpoints import ANTHROPIC, CHAT_COMPLETIONS, COMPLETIONS, COUNT_TOKENS, RESPONSES, Endpoint
from paceline.router.http.openapi import DOCS_CSP, docs_html, openapi_document
from paceline.router.http.page.serving import Page
from paceline.router.http.requests import ParsedRequest
from paceline.router.http.responses.builder import ResponseBuilder
from paceline.router.http.responses.conversations import Conversations, Recalled
from paceline.router.http.responses.request import parse_response
from paceline.router.http.stream import FALLBACK_HEADER, ROUTE_HEADER, GenerationResponse, OutputBuilder
from paceline.router.http.tokenizer import TokenizerEndpoints
from paceline.router.http.unknown_fields import FieldFilter
from paceline.router.http.warning_reporter import CountWarning, WarningReporter
from paceline.router.tenants.auth import AllowedHosts, Caller, Keys
from paceline.router.tenants.meter import Meter
from paceline.router.tenants.rate_limit import HEADERS as RATE_LIMIT_HEADERS
from paceline.router.validation import (
    check_logprob_count,
    longest_context,
    max_tokens_with_logprobs,
)
from paceline.runtime.http.application import NO_PAGES, Metrics, Pages, application, bearer
from paceline.runtime.http.errors import BUDGET_RESET_HEADER, Json
from paceline.runtime.http.large_json import LargeJson, dump_pieces
from paceline.runtime.rpc.trust import is_token
from paceline.runtime.threads.offload import offload
from paceline.text.pool import TextPool
from paceline.types.errors import InvalidRequest, NotFound, PacelineError, Unauthenticated, Unsupported, quoted
from paceline.types.requests import Delivery, Model, Request
from paceline.types.response_ids import safe_request_id

T = TypeVar("T")
ParsedBody = tuple[dict[str, Any], ParsedRequest]
TokenizerRoute = Callable[[TokenizerEndpoints, T], Awaitable[dict[str, Any]]]
ReadBody = Callable[[HttpRequest, Caller], AbstractAsyncContextManager[T]]

_IDEMPOTENCY_HEADERS = frozenset({"idempotency-key", "x-idempotency-key"})
_EXPOSED_HEADERS = (
    REQUEST_ID_HEADER,
    "retry-after",
    "retry-after-ms",
    *RATE_LIMIT_HEADERS,
    ROUTE_HEADER,
    FALLBACK_HEADER,
    BUDGET_RESET_HEADER,
)


def http_app(
    backend: Backend,
    keys: Keys,
    names: AllowedHosts | None = None,
    text_pool: TextPool | None = None,
    *,
    max_tokens: int | None = None,
    unknown_fields: UnknownFields = "auto",
    count_warning: CountWarning | None = None,
    origins: tuple[str, ...] = (),
    pages: Pages = NO_PAGES,
    metrics_token: str = "",
    keep_alive_s: float = 0.0,
    jaeger_url: str = "",
    neighbours: Callable[[], Awaitable[object]] | None = None,
    conversations: Conversations | None = None,
) -> Starlette:
    """Build the ASGI application of a router.

    Args:
        names: checks the ``Host`` header. None accepts any host.
        text_pool: checks large bodies and tokenizes long texts off the event loop. None does all work inline.
        max_tokens: the router's limit on output tokens, if it has one in addition to the context length.
        unknown_fields: as in the router's configuration.
        count_warning: called once for each kind of warning that a response has.
        origins: the origins that CORS allows.
        pages: the metrics endpoints, which need an admin key.
        metrics_token: a bearer token that also grants access to ``pages``.
        keep_alive_s: the longest silence of a stream. With 0, there are no keep-alives.
        jaeger_url: where the web page links to traces. If empty, it shows no links.
        neighbours: asks the trace collector and the autoscaler for their state.
        conversations: stores responses. By default it has the default settings.
    """
    api = _Api(
        backend,
        keys,
        names,
        text_pool,
        max_tokens,
        unknown_fields=unknown_fields,
        count_warning=count_warning,
        keep_alive_s=keep_alive_s,
        jaeger_url=jaeger_url,
        conversations=conversations or Conversations(RouterConfig()),
    )
    page = Page(names)
    app = application(
        ("POST", "/v1/completions", partial(api.generate, COMPLETIONS)),
        ("POST", "/v1/chat/completions", partial(api.generate, CHAT_COMPLETIONS)),
        ("POST", "/v1/responses", partial(api.generate, RESPONSES)),
        ("GET", "/v1/responses/{id}", api.stored_response),
        ("DELETE", "/v1/responses/{id}", api.delete_response),
        ("POST", "/v1/messages", partial(api.generate, ANTHROPIC)),
        ("POST", "/v1/messages/count_tokens", api.count_tokens),
        ("POST", "/v1/embeddings", api.embeddings),
        ("GET", "/v1/models", api.models),
        ("GET", "/v1/models/{model:path}", api.model),
        ("POST", "/tokenize", api.tokenize),
        ("POST", "/detokenize", api.detokenize),
        ("GET", "/tokenizer_info", api.tokenizer_info),
        ("GET", "/healthz", api.healthz),
        ("GET", "/readyz", api.readyz),
        ("GET", "/health", api.readyz),
        ("GET", "/ping", api.readyz),
        ("POST", "/ping", api.readyz),
        ("GET", "/version", api.version),
        ("GET", "/load", api.load),
        ("GET", "/openapi.json", api.openapi),
        ("GET", "/docs", api.docs),
        ("GET", "/internal/status", api.status),
        *([("GET", "/internal/neighbours", partial(api.neighbours, neighbours))] if neighbours else []),
        *(("GET", path, page.serve) for path in page.paths),
        *(("GET", path, partial(api.metrics, pages, metrics_token)) for path in pages),
    )
    if origins:
        # Allowing any header is safe: the API key travels in a header that the calling page must set itself, never in
        # a cookie that the browser would attach.
        app.add_middleware(
            CORSMiddleware,
            allow_origins=origins,
            allow_methods=("GET", "POST", "DELETE"),
            allow_headers=("*",),
            expose_headers=_EXPOSED_HEADERS,
        )
    return app


class _Api:
    def __init__(
        self,
        backend: Backend,
        keys: Keys,
        names: AllowedHosts | None,
        text_pool: TextPool | None,
        max_tokens: int | None,
        *,
        unknown_fields: UnknownFields,
        count_warning: CountWarning | None,
        keep_alive_s: float,
        jaeger_url: str,
        conversations: Conversations,
    ) -> None:
        self._conversations = conversations
        self._jaeger_url = jaeger_url.rstrip("/")
        self._keep_alive_s = keep_alive_s
        self._backend = backend
        self._keys = keys
        self._names = names
        self._max_tokens = max_tokens
        self._body_reader = BodyReader(text_pool)
        self._text_pool = text_pool
        self._unknown_fields = unknown_fields
        self._warning_reporter = WarningReporter(backend, count_warning)
        self._created = int(time.time())

    async def generate(self, endpoint: Endpoint, request: HttpRequest) -> ASGIApp:
        headers = merge_headers(request.headers.items())
        try:
            caller = self._authenticate(request)  # first, so that unauthenticated bodies are never read
        except PacelineError as error:
            return endpoint.error_response(error, {})
        header_id = safe_request_id(request.headers.get(REQUEST_ID_HEADER, "").strip())  # the first of several
        request_id = header_id or uuid.uuid4().hex  # generated here, so that error responses carry one too
        trace = parse_trace_context(headers)
        baggage = parse_baggage(headers)
        try:
            meter = await Meter.admit(caller)
            recalled, requested = await self._read_generation(endpoint, request, caller)
            parsed = self._limit_logprobs(requested)
        except ClientDisconnect:
            raise
        except Exception as error:  # noqa: BLE001 - like the application's handler, but with these headers
            if isinstance(error, InvalidRequest):
                rejected = Request(request_id=request_id, tenant=caller.tenant, trace=trace, baggage=baggage)
                self._backend.record_rejection(rejected, error)
            ids = dict.fromkeys(endpoint.request_id_headers, request_id)
            return endpoint.error_response(error, ids | caller.rate.headers())
        for name in _IDEMPOTENCY_HEADERS & headers.keys():
            parsed.warnings.add("ignored_option", name, "A repeated request is answered and charged again.")
        chosen_id = header_id or parsed.request_id
        id_prefix, builder, store = await self._output(endpoint, caller.tenant, chosen_id, recalled, parsed)
        base = replace(
            parsed.to_request(),
            request_id=chosen_id or request_id,
            tenant=caller.tenant,
            quota=caller.quota,
            admin=caller.admin,
            trace=trace,
            baggage=baggage,
            response_id_prefix=id_prefix,
            delivery=Delivery(is_stream=parsed.stream, by_round=parsed.has_round_events),
        )
        return GenerationResponse(
            self._backend,
            expand_choices(base, parsed),
            builder,
            parsed,
            meter,
            endpoint.error_response,
            endpoint.request_id_headers,
            echoes_request=endpoint is RESPONSES or parsed.echo or parsed.return_token_ids,
            keep_alive_s=self._keep_alive_s,
            on_start=partial(self._warning_reporter.report, endpoint.name, parsed),
            store=store,
        )

    async def _read_generation(
        self, endpoint: Endpoint, request: HttpRequest, caller: Caller
    ) -> tuple[Recalled, ParsedRequest]:
        if endpoint is not RESPONSES:
            async with self._read_request(endpoint, request, caller) as (body, parsed):
                return Recalled(body), parsed
        async with self._read_object(request, caller, has_media=True) as body:
            recalled = await self._conversations.recall(caller.tenant, body)
            parse = partial(parse_response, recalled.body, FieldFilter(self._unknown_fields), recalled.history)
            return recalled, await offload(caller.tenant, parse)

    async def _output(
        self, endpoint: Endpoint, tenant: str, chosen_id: str, recalled: Recalled, parsed: ParsedRequest
    ) -> tuple[str, OutputBuilder, Callable[[], Awaitable[None]] | None]:
        """Return the response's id prefix, its output builder, and a callback that stores it, or None."""
        chat, body = CompletionBuilder(parsed, self._backend.token_reader), recalled.body
        if endpoint is not RESPONSES or body.get("store") is False or not self._conversations.keeps(tenant):
            return endpoint.id_prefix, endpoint.builder(chat, parsed, body), None
        id_prefix = await self._conversations.id_prefix(tenant, chosen_id) if chosen_id else endpoint.id_prefix
        keep = partial(self._conversations.keep, tenant, recalled, warnings=parsed.warnings)
        builder = ResponseBuilder(chat, parsed, body, id_prefix, keep)
        return id_prefix, builder, builder.store

    async def stored_response(self, request: HttpRequest) -> ASGIApp:
        tenant = self._authenticate(request).tenant
        if request.query_params.get("stream") == "true":
            raise Unsupported("stream", problem="a stored response cannot be streamed again", hint="leave it out")
        response = await self._conversations.get(tenant, request.path_params["id"])
        return LargeJson(await offload(tenant, partial(dump_pieces, response)), {})

    async def delete_response(self, request: HttpRequest) -> ASGIApp:
        response_id = request.path_params["id"]
        await self._conversations.delete(self._authenticate(request).tenant, response_id)
        return Json({"id": response_id, "object": "response", "deleted": True})

    async def tokenize(self, request: HttpRequest) -> ASGIApp:
        read = partial(self._read_object, has_media=True)
        return await self._use_tokenizer(COMPLETIONS, request, read, TokenizerEndpoints.tokenize)

    async def detokenize(self, request: HttpRequest) -> ASGIApp:
        return await self._use_tokenizer(COMPLETIONS, request, self._read_object, TokenizerEndpoints.detokenize)

    async def count_tokens(self, request: HttpRequest) -> ASGIApp:
        read = partial(self._read_request, COUNT_TOKENS)
        return await self._use_tokenizer(ANTHROPIC, request, read, _count_tokens)

    async def _use_tokenizer(
        self, api: Endpoint, request: HttpRequest, read: ReadBody[T], route: TokenizerRoute[T]
    ) -> ASGIApp:
        """Serve a route that counts as a request but is charged no tokens. Errors have the format of ``api``."""
        try:
            caller = self._authenticate(request)
        except PacelineError as error:
            return api.error_response(error, {})
        try:
            await Meter.admit(caller)
            baggage = parse_baggage(merge_headers(request.headers.items()))
            tokenizer = TokenizerEndpoints(self._backend, self._text_pool, caller, baggage)
            async with read(request, caller) as body:
                pieces = await offload(caller.tenant, partial(dump_pieces, await route(tokenizer, body)))
            return LargeJson(pieces, caller.rate.headers())
        except PacelineError as error:
            if isinstance(error, InvalidRequest):
                self._backend.record_rejection(Request(request_id=uuid.uuid4().hex, tenant=caller.tenant), error)
            return api.error_response(error, caller.rate.headers())

    def _read_object(
        self, request: HttpRequest, caller: Caller, *, has_media: bool = False
    ) -> AbstractAsyncContextManager[dict[str, Any]]:
        max_token_ids = longest_context(self._backend.models())
        return self._body_reader.read(request, caller.tenant, max_token_ids, dict, has_media=has_media)

    def _read_request(
        self, endpoint: Endpoint, request: HttpRequest, caller: Caller
    ) -> AbstractAsyncContextManager[ParsedBody]:
        return self._body_reader.read(
            request,
            caller.tenant,
            longest_context(self._backend.models()),
            lambda body: (body, endpoint.parse(body, self._unknown_fields)),
            has_media=endpoint.has_media,
        )

    def _limit_logprobs(self, parsed: ParsedRequest) -> ParsedRequest:
        """Bound the log probabilities of a non-streaming response, which are serialised in one piece.

        An unset ``max_tokens`` is lowered to fit the bound. An explicit one that exceeds it raises InvalidRequest.
        """
        sampling = parsed.sampling
        if parsed.stream or sampling.logprobs is None:
            return parsed
        max_tokens = self._max_tokens or longest_context(self._backend.models())
        if sampling.max_tokens is None:
            max_tokens = min(max_tokens, max_tokens_with_logprobs(parsed.num_choices, sampling.logprobs))
            return replace(parsed, sampling=replace(sampling, max_tokens=max_tokens))
        check_logprob_count("logprobs", parsed.num_choices * min(sampling.max_tokens, max_tokens), sampling.logprobs)
        return parsed

    async def embeddings(self, request: HttpRequest) -> ASGIApp:
        self._authenticate(request)
        problem = "/v1/embeddings is not served, because Paceline only generates text"
        raise InvalidRequest("path", problem=problem, hint="use another server for an embedding model")

    async def tokenizer_info(self, request: HttpRequest) -> ASGIApp:
        tokenizer = TokenizerEndpoints(self._backend, self._text_pool, self._authenticate(request), {})
        return Json(await tokenizer.info(request.query_params.get("model", "")))

    async def version(self, request: HttpRequest) -> ASGIApp:
        return Json({"version": metadata.version("paceline")})

    async def load(self, request: HttpRequest) -> ASGIApp:
        """Report the number of running and waiting requests on this replica. Only admins see other tenants'."""
        caller = self._authenticate(request)
        if not caller.admin:
            return Json({"server_load": self._backend.num_requests(caller.tenant)})
        stats = self._backend.stats()
        return Json({"server_load": stats.get("under_way", 0) + stats.get("waiting", 0)})

    async def openapi(self, request: HttpRequest) -> ASGIApp:
        return Json(openapi_document())

    async def docs(self, request: HttpRequest) -> ASGIApp:
        return HTMLResponse(docs_html(), headers={"content-security-policy": DOCS_CSP})

    async def models(self, request: HttpRequest) -> ASGIApp:
        models = self._models(self._authenticate(request))
        return Json({"object": "list", "data": [self._model_card(model) for model in models]})

    async def model(self, request: HttpRequest) -> ASGIApp:
        model_id = request.path_params["model"]
        for model in self._models(self._authenticate(request)):
            if model.model_id == model_id:
                return Json(self._model_card(model))
        raise NotFound(f"model {quoted(model_id)} is not served here")

    async def healthz(self, request: HttpRequest) -> ASGIApp:
        """Liveness probe: succeeds as long as the process serves HTTP."""
        return Json({"status": "ok"})

    async def readyz(self, request: HttpRequest) -> ASGIApp:
        """Readiness probe: succeeds while at least one verifier is up and requests are admitted."""
        if refusal := self._backend.refusal():
            return Json({"status": refusal}, status_code=503)
        if any(model.verifiers for model in self._backend.models()):
            return Json({"status": "ok"})
        return Json({"status": "waiting for a target"}, status_code=503)

    async def status(self, request: HttpRequest) -> ASGIApp:
        """Report status for the CLI and the web page. Replicas share the port, and each reports only its own."""
        caller = self._authenticate(request)
        status: dict[str, object] = {"models": list(map(self._model_card, self._models(caller)))}
        if self._jaeger_url:
            status["jaeger_url"] = self._jaeger_url
        if caller.admin:  # the counters cover all tenants and reveal worker addresses
            stats = dict(self._backend.stats())
            if "rounds" in stats:
                stats["rounds"] = with_aliases(stats["rounds"], ROUND_COUNTER_KEYS)
            status |= {"pid": os.getpid(), "stats": stats}
        return Json(status)

    async def neighbours(self, ask: Callable[[], Awaitable[object]], request: HttpRequest) -> ASGIApp:
        """This is apart from ``status``, which the web page polls, because it waits for other servers."""
        if not self._authenticate(request).admin:
            raise Unauthenticated("this requires an API key with `admin: true`")
        return Json(await ask())

    async def metrics(self, pages: Pages, metrics_token: str, request: HttpRequest) -> ASGIApp:
        """Serve the Prometheus metrics of all replicas. They are restricted like the counters in ``status``."""
        if not is_token(bearer(request), metrics_token) and not self._authenticate(request).admin:
            raise Unauthenticated("metrics require an API key with `admin: true`")
        return Metrics(pages[request.url.path]())

    def _authenticate(self, request: HttpRequest) -> Caller:
        if self._names is not None:
            self._names.check(request.headers.get("host", ""))
        return self._keys.authenticate(merge_headers(request.headers.items()))

    def _models(self, caller: Caller) -> Sequence[Model]:
        return self._backend.models(caller.tenant, caller.quota)

    def _is_base_model(self, model: Model) -> bool:
        try:
            codec, _ = self._backend.codec(next(iter(model.routes_to), model.model_id))
        except NotFound:  # a route's first model may have no verifier
            return False
        return codec is not None and codec.chat_template is None

    def _model_card(self, model: Model) -> dict[str, object]:
        details = {
            "fingerprint": model.fingerprint,
            "numerics_class": model.numerics_class,
            "context_length": model.context_length,
            "drafters": list(model.drafters),
            "verifiers": model.verifiers,
            "drafts": model.drafts,
            "engines": list(model.engines),
            "identical_text": model.identical_text,
            "unsupported_options": list(model.unsupported_options),
            **({"takes_images": True} if model.takes_images else {}),
            **({"base_model": True} if self._is_base_model(model) else {}),
            **({"routes_to": list(model.routes_to)} if model.routes_to else {}),
        }
        return {
            "id": model.model_id,
            "object": "model",
            "created": self._created,
            "owned_by": "paceline",
            "max_model_len": model.context_length,  # where vLLM's clients look for it
            "paceline": with_aliases(details, MODEL_KEYS),
        }


async def _count_tokens(tokenizer: TokenizerEndpoints, body: ParsedBody) -> dict[str, Any]:
    _, parsed = body
    return await tokenizer.count_tokens(parsed)
