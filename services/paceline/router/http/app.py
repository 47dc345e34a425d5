"""The routes of the HTTP frontend."""

import os
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from importlib import metadata
from typing import Any

from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request as HttpRequest
from starlette.responses import HTMLResponse
from starlette.types import ASGIApp

from paceline.common.config.router import RouterConfig, UnknownFields
from paceline.common.runtime.http.application import NO_PAGES, Metrics, Pages, application, bearer
from paceline.common.runtime.http.errors import BUDGET_RESET_HEADER, Json
from paceline.common.runtime.http.large_json import LargeJson, dump_pieces
from paceline.common.runtime.rpc.trust import is_token
from paceline.common.runtime.threads.offload import offload
from paceline.common.types.errors import InvalidRequest, NotFound, PacelineError, Unauthenticated, Unsupported, quoted
from paceline.common.types.requests import Model, Request
from paceline.router.backend import Backend, listed_models
from paceline.router.headers import REQUEST_ID_HEADER, merge_headers, parse_baggage
from paceline.router.http.body import BodyReader
from paceline.router.http.endpoints import ANTHROPIC, CHAT_COMPLETIONS, COMPLETIONS, COUNT_TOKENS, Endpoint
from paceline.router.http.generation import GenerationRoutes
from paceline.router.http.idempotency import REPLAYED_HEADER
from paceline.router.http.model_cards import anthropic_page, for_anthropic, model_card
from paceline.router.http.openapi import DOCS_CSP, docs_html, openapi_document
from paceline.router.http.page.serving import Page
from paceline.router.http.requests import ParsedRequest
from paceline.router.http.responses.conversations import Conversations
from paceline.router.http.responses.endpoint import responses_endpoint
from paceline.router.http.responses.input_items import list_items
from paceline.router.http.stream import FALLBACK_HEADER, ROUTE_HEADER
from paceline.router.http.tokenizer import TokenizerEndpoints
from paceline.router.http.unsupported import UNSUPPORTED, UnsupportedRoutes
from paceline.router.http.warning_reporter import CountWarning, WarningReporter
from paceline.router.tenants.auth import AllowedHosts, Caller, Keys
from paceline.router.tenants.meter import Meter
from paceline.router.tenants.rate_limit import HEADERS as RATE_LIMIT_HEADERS
from paceline.text.pool import TextPool

type TokenizerRoute[T] = Callable[[TokenizerEndpoints, T], Awaitable[dict[str, Any]]]
type ReadBody[T] = Callable[[HttpRequest, Caller], AbstractAsyncContextManager[T]]

_ANTHROPIC_HEADER = "anthropic-version"  # its SDKs send this with every request
_EXPOSED_HEADERS = (
    REQUEST_ID_HEADER,
    "retry-after",
    "retry-after-ms",
    "x-should-retry",
    REPLAYED_HEADER,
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
    conversations = conversations or Conversations(RouterConfig())
    authenticate = partial(_authenticate, keys, names)
    body_reader = BodyReader(text_pool)
    generate = GenerationRoutes(
        backend,
        authenticate,
        body_reader,
        conversations.storage,
        max_tokens=max_tokens,
        unknown_fields=unknown_fields,
        warning_reporter=WarningReporter(backend, count_warning),
        keep_alive_s=keep_alive_s,
    ).generate
    api = _Api(
        backend,
        authenticate,
        body_reader,
        text_pool,
        unknown_fields=unknown_fields,
        jaeger_url=jaeger_url.rstrip("/"),
        conversations=conversations,
        created=int(time.time()),
    )
    page = Page(names)
    app = application(
        ("POST", "/v1/completions", partial(generate, COMPLETIONS)),
        ("POST", "/v1/chat/completions", partial(generate, CHAT_COMPLETIONS)),
        ("POST", "/v1/responses", partial(generate, responses_endpoint(conversations))),
        ("POST", "/v1/responses/input_tokens", api.count_input_tokens),
        ("GET", "/v1/responses/{id}/input_items", api.input_items),
        ("GET", "/v1/responses/{id}", api.stored_response),
        ("DELETE", "/v1/responses/{id}", api.delete_response),
        ("POST", "/v1/messages", partial(generate, ANTHROPIC)),
        ("POST", "/v1/messages/count_tokens", api.count_tokens),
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
        *(
            (method, path, partial(api.refuse, group))
            for group in UNSUPPORTED
            for method, path in map(str.split, group.routes)
        ),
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


def _authenticate(keys: Keys, names: AllowedHosts | None, request: HttpRequest) -> Caller:
    if names is not None:
        names.check(request.headers.get("host", ""))
    return keys.authenticate(merge_headers(request.headers.items()))


@dataclass(frozen=True, eq=False)
class _Api:
    """Handles the routes that do not generate text. ``GenerationRoutes`` handles the others."""

    backend: Backend
    authenticate: Callable[[HttpRequest], Caller]
    body_reader: BodyReader
    text_pool: TextPool | None
    unknown_fields: UnknownFields
    jaeger_url: str
    conversations: Conversations
    created: int  # Unix time, for the model cards

    async def stored_response(self, request: HttpRequest) -> ASGIApp:
        caller = self.authenticate(request)
        if request.query_params.get("stream") == "true":
            raise Unsupported("stream", problem="a stored response cannot be streamed again", hint="leave it out")
        response = await self.conversations.get(caller, request.path_params["id"])
        return LargeJson(await offload(caller.tenant, partial(dump_pieces, response)), {})

    async def input_items(self, request: HttpRequest) -> ASGIApp:
        caller, response_id = self.authenticate(request), request.path_params["id"]
        items = await self.conversations.get_input(caller, response_id)
        pieces = await offload(caller.tenant, lambda: dump_pieces(list_items(response_id, items, request.query_params)))
        return LargeJson(pieces, {})

    async def count_input_tokens(self, request: HttpRequest) -> ASGIApp:
        route = TokenizerEndpoints.count_input_tokens
        return await self._use_tokenizer(COMPLETIONS, request, self._read_response, route)

    async def delete_response(self, request: HttpRequest) -> ASGIApp:
        response_id = request.path_params["id"]
        await self.conversations.delete(self.authenticate(request), response_id)
        return Json({"id": response_id, "object": "response", "deleted": True})

    async def tokenize(self, request: HttpRequest) -> ASGIApp:
        read = partial(self._read_object, has_media=True)
        return await self._use_tokenizer(COMPLETIONS, request, read, TokenizerEndpoints.tokenize)

    async def detokenize(self, request: HttpRequest) -> ASGIApp:
        return await self._use_tokenizer(COMPLETIONS, request, self._read_object, TokenizerEndpoints.detokenize)

    async def count_tokens(self, request: HttpRequest) -> ASGIApp:
        return await self._use_tokenizer(ANTHROPIC, request, self._read_messages, TokenizerEndpoints.count_tokens)

    async def _use_tokenizer[T](
        self, api: Endpoint, request: HttpRequest, read: ReadBody[T], route: TokenizerRoute[T]
    ) -> ASGIApp:
        """Serve a route that counts as a request but is charged no tokens. Errors have the format of ``api``."""
        try:
            caller = self.authenticate(request)
        except PacelineError as error:
            return api.error_response(error, {})
        try:
            await Meter.admit(caller)
            baggage = parse_baggage(merge_headers(request.headers.items()))
            tokenizer = TokenizerEndpoints(self.backend, self.text_pool, caller, baggage)
            async with read(request, caller) as body:
                pieces = await offload(caller.tenant, partial(dump_pieces, await route(tokenizer, body)))
            return LargeJson(pieces, caller.rate.headers())
        except PacelineError as error:
            if isinstance(error, InvalidRequest):
                self.backend.record_rejection(Request(request_id=uuid.uuid4().hex, tenant=caller.tenant), error)
            return api.error_response(error, caller.rate.headers())

    def _read_object(
        self, request: HttpRequest, caller: Caller, *, has_media: bool = False
    ) -> AbstractAsyncContextManager[dict[str, Any]]:
        max_token_ids = self.backend.longest_context()
        return self.body_reader.read(request, caller.tenant, max_token_ids, dict, has_media=has_media)

    def _read_messages(self, request: HttpRequest, caller: Caller) -> AbstractAsyncContextManager[ParsedRequest]:
        return self.body_reader.read(
            request,
            caller.tenant,
            self.backend.longest_context(),
            lambda body: COUNT_TOKENS.parse(body, self.unknown_fields),
            has_media=COUNT_TOKENS.has_media,
        )

    @asynccontextmanager
    async def _read_response(self, request: HttpRequest, caller: Caller) -> AsyncIterator[ParsedRequest]:
        max_token_ids = self.backend.longest_context()
        read_body = partial(self.body_reader.read, request, caller.tenant, max_token_ids, has_media=True)
        endpoint = responses_endpoint(self.conversations)
        async with endpoint.recall_and_parse(read_body, caller, self.unknown_fields) as (_, parsed):
            yield parsed

    async def refuse(self, routes: UnsupportedRoutes, request: HttpRequest) -> ASGIApp:
        self.authenticate(request)
        return routes.api.error_response(routes.error, {})

    async def tokenizer_info(self, request: HttpRequest) -> ASGIApp:
        tokenizer = TokenizerEndpoints(self.backend, self.text_pool, self.authenticate(request), {})
        return Json(await tokenizer.info(request.query_params.get("model", "")))

    async def version(self, request: HttpRequest) -> ASGIApp:
        return Json({"version": metadata.version("paceline")})

    async def load(self, request: HttpRequest) -> ASGIApp:
        """Report the number of running and waiting requests on this replica. Only admins see other tenants'."""
        caller = self.authenticate(request)
        if not caller.admin:
            return Json({"server_load": self.backend.num_requests(caller.tenant)})
        stats = self.backend.stats()
        return Json({"server_load": stats.get("under_way", 0) + stats.get("waiting", 0)})

    async def openapi(self, request: HttpRequest) -> ASGIApp:
        return Json(openapi_document())

    async def docs(self, request: HttpRequest) -> ASGIApp:
        return HTMLResponse(docs_html(), headers={"content-security-policy": DOCS_CSP})

    async def models(self, request: HttpRequest) -> ASGIApp:
        caller = self.authenticate(request)
        cards = list(map(self._model_card, listed_models(self.backend, caller.tenant, caller.quota)))
        page = anthropic_page(cards) if _ANTHROPIC_HEADER in request.headers else {"data": cards}
        return Json({"object": "list"} | page)

    async def model(self, request: HttpRequest) -> ASGIApp:
        model_id = request.path_params["model"]
        caller = self.authenticate(request)
        for model in listed_models(self.backend, caller.tenant, caller.quota):
            if model.model_id == model_id:
                card = self._model_card(model)
                return Json(for_anthropic(card) if _ANTHROPIC_HEADER in request.headers else card)
        raise NotFound(f"model {quoted(model_id)} is not served here")

    async def healthz(self, request: HttpRequest) -> ASGIApp:
        """Liveness probe: succeeds as long as the process serves HTTP."""
        return Json({"status": "ok"})

    async def readyz(self, request: HttpRequest) -> ASGIApp:
        """Readiness probe: succeeds while at least one verifier is up and requests are admitted."""
        if refusal := self.backend.refusal():
            return Json({"status": refusal}, status_code=503)
        if any(model.verifiers for model in self.backend.models()):
            return Json({"status": "ok"})
        return Json({"status": "waiting for a target"}, status_code=503)

    async def status(self, request: HttpRequest) -> ASGIApp:
        """Report status for the CLI and the web page. Replicas share the port, and each reports only its own."""
        caller = self.authenticate(request)
        models = self.backend.models(caller.tenant, caller.quota)
        status: dict[str, object] = {"models": list(map(self._model_card, models))}
        if self.jaeger_url:
            status["jaeger_url"] = self.jaeger_url
        if caller.admin:  # the counters cover all tenants and reveal worker addresses
            status |= {"pid": os.getpid(), "stats": self.backend.stats()}
        return Json(status)

    async def neighbours(self, ask: Callable[[], Awaitable[object]], request: HttpRequest) -> ASGIApp:
        """This is apart from ``status``, which the web page polls, because it waits for other servers."""
        if not self.authenticate(request).admin:
            raise Unauthenticated("this requires an API key with `admin: true`")
        return Json(await ask())

    async def metrics(self, pages: Pages, metrics_token: str, request: HttpRequest) -> ASGIApp:
        """Serve the Prometheus metrics of all replicas. They are restricted like the counters in ``status``."""
        if not is_token(bearer(request), metrics_token) and not self.authenticate(request).admin:
            raise Unauthenticated("metrics require an API key with `admin: true`")
        return Metrics(pages[request.url.path]())

    def _model_card(self, model: Model) -> dict[str, Any]:
        return model_card(self.backend, model, self.created)
