"""The OpenAI-compatible HTTP ingress: routes over a router."""

from __future__ import annotations

import logging
import os
import time
import uuid
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, replace
from functools import partial
from importlib import metadata
from typing import Any

from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import ClientDisconnect
from starlette.requests import Request as HttpRequest
from starlette.responses import HTMLResponse
from starlette.types import ASGIApp

from paceline.router import rates
from paceline.router.auth import Caller, Keys, Names
from paceline.router.backend import Backend
from paceline.router.context import REQUEST_ID_HEADER, baggage_of, checked_id, headers_of, trace_of
from paceline.router.http import responses
from paceline.router.http.answers import CHAT, COMPLETION, CompletionReply, Readers
from paceline.router.http.body import Bodies
from paceline.router.http.choices import requests_of
from paceline.router.http.description import PAGE_POLICY, described, page
from paceline.router.http.fields import without_unknown
from paceline.router.http.page.serving import Page
from paceline.router.http.requests import CHAT_FIELDS, COMPLETION_FIELDS, Wanted
from paceline.router.http.stream import Answering, Reply
from paceline.router.http.tokens import Tokenizers
from paceline.router.limits import longest_context, most_tellable, require_tellable
from paceline.runtime.http.application import NO_PAGES, Metrics, Pages, application, bearer
from paceline.runtime.http.errors import Json, error_response
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.runtime.trust import is_token
from paceline.text.pool import TextPool
from paceline.types.errors import InvalidRequest, NotFound, Unauthenticated, quoted
from paceline.types.requests import Model, Request, Toolbox

log = logging.getLogger(__name__)


def http_app(
    backend: Backend,
    keys: Keys,
    names: Names | None = None,
    texts: TextPool | None = None,
    *,
    max_tokens: int | None = None,
    warn_of_unknown: bool = False,
    origins: tuple[str, ...] = (),
    pages: Pages = NO_PAGES,
    scraper: str = "",
) -> Starlette:
    """A router's application.

    Args:
        names: None answers to any.
        texts: weighs large bodies; None reads them all as they are.
        max_tokens: the router's limit for an answer, if it has one beside the context.
        warn_of_unknown: of a field that nobody knows, rather than refuse it.
        origins: whose pages may call from a browser.
        pages: of metrics, for admins.
        scraper: a token that opens these too.
    """
    api = _Api(backend, keys, names, texts, max_tokens, warn_of_unknown=warn_of_unknown, pages=pages)
    front = Page(names)
    app = application(
        ("POST", "/v1/completions", partial(api.generate, _COMPLETIONS)),
        ("POST", "/v1/chat/completions", partial(api.generate, _CHATS)),
        ("POST", "/v1/responses", partial(api.generate, _RESPONSES)),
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
        *(("GET", path, front.answer) for path in front.paths),
        *(("GET", path, partial(api.metrics, scraper)) for path in pages),
    )
    if origins:
        # A key comes in a header that a page has to know, never in a cookie that a browser would add for any page.
        app.add_middleware(
            CORSMiddleware, allow_origins=origins, allow_methods=("GET", "POST"), allow_headers=("*",),
            expose_headers=(REQUEST_ID_HEADER, "retry-after", "retry-after-ms", *rates.HEADERS),
        )  # fmt: skip
    return app


@dataclass(frozen=True, slots=True)
class _Endpoint:
    """One that has a model write."""

    parse: Callable[[Mapping[str, Any]], Wanted]
    fields: Set[str]
    reply: Callable[[Mapping[str, Any], Wanted, Readers], Reply]


_COMPLETIONS = _Endpoint(
    COMPLETION.parse, COMPLETION_FIELDS, lambda _, wanted, readers: CompletionReply(COMPLETION, wanted, readers)
)
_CHATS = _Endpoint(CHAT.parse, CHAT_FIELDS, lambda _, wanted, readers: CompletionReply(CHAT, wanted, readers))
_RESPONSES = _Endpoint(
    responses.parse_response,
    responses.FIELDS,
    lambda body, wanted, readers: responses.Response(CompletionReply(CHAT, wanted, readers), body),
)


class _Api:
    def __init__(
        self,
        backend: Backend,
        keys: Keys,
        names: Names | None,
        texts: TextPool | None,
        max_tokens: int | None,
        *,
        warn_of_unknown: bool,
        pages: Pages,
    ) -> None:
        self._backend, self._keys, self._names = backend, keys, names
        self._bodies, self._max_tokens, self._pages = Bodies(texts), max_tokens, pages
        self._tokenizers = Tokenizers(backend, texts)
        self._complain = RateLimitedLogger(log) if warn_of_unknown else None
        self._created = int(time.time())

    async def generate(self, endpoint: _Endpoint, request: HttpRequest) -> ASGIApp:
        caller = self._caller(request)  # first: strangers don't get their bodies read
        headers = headers_of(request.headers.items())
        request_id = checked_id(headers.get(REQUEST_ID_HEADER, ""), REQUEST_ID_HEADER)
        named, request_id = bool(request_id), request_id or uuid.uuid4().hex  # made here: refusals carry one, too
        try:
            caller.rate.admit()
            body = self._known(await self._body(request), endpoint.fields)
            wanted, toolbox = self._with_tools(self._tellable(endpoint.parse(body)))
        except ClientDisconnect:
            raise
        except Exception as error:  # noqa: BLE001 - as in the application
            return error_response(error, {REQUEST_ID_HEADER: request_id, **caller.rate.headers()})
        asked = Request(
            request_id=request_id if named else wanted.request_id or request_id,
            model=wanted.model,
            messages=wanted.messages,
            tools=toolbox,
            template_kwargs=wanted.template_kwargs,
            speculation=wanted.speculation,
            tenant=caller.tenant,
            quota=caller.quota,
            charge=caller.rate.charge,
            trace=trace_of(headers),
            baggage=baggage_of(headers),
        )
        reply = endpoint.reply(body, wanted, self._backend.token_reader)
        return Answering(self._backend, requests_of(asked, wanted), reply, stream=wanted.stream, rate=caller.rate)

    async def _body(self, request: HttpRequest) -> dict[str, Any]:
        return await self._bodies.read_json(request, longest_context(self._backend.models()))

    def _known(self, body: dict[str, Any], fields: Set[str]) -> dict[str, Any]:
        """The body without fields that nobody knows, if a warning is enough."""
        if self._complain is None:
            return body
        known, others = without_unknown(body, fields)
        if others:
            self._complain("left out of a request, for no API here has them: %s", quoted(others))
        return known

    def _tellable(self, wanted: Wanted) -> Wanted:
        """Log probabilities of an answer that isn't streamed are told in one piece. An answer that may have any length
        ends where that is full. Raises InvalidRequest if it was to be longer."""
        sampling = wanted.sampling
        if wanted.stream or sampling.logprobs is None:
            return wanted
        longest = self._max_tokens or longest_context(self._backend.models())
        if sampling.max_tokens is None:
            most = min(longest, most_tellable(wanted.answers, sampling.logprobs))
            return replace(wanted, sampling=replace(sampling, max_tokens=most))
        require_tellable("logprobs", wanted.answers * min(sampling.max_tokens, longest), sampling.logprobs)
        return wanted

    def _with_tools(self, wanted: Wanted) -> tuple[Wanted, Toolbox | None]:
        """Tools are told, and called, in the way of the model. Raises NotFound if there is none by that name."""
        if wanted.tools is None:
            return wanted, None
        native = self._backend.tool_format(wanted.model)
        tools, toolbox, grammar = wanted.tools.settled(native, wanted.sampling.grammar)
        return replace(wanted, tools=tools, sampling=replace(wanted.sampling, grammar=grammar)), toolbox

    async def embeddings(self, request: HttpRequest) -> ASGIApp:
        self._caller(request)
        hint = "no embedding model is served here, and what a target knows of a text is made to find its next token"
        raise InvalidRequest("path", expected="an endpoint that has models write", got="/v1/embeddings", hint=hint)

    async def tokenize(self, request: HttpRequest) -> ASGIApp:
        self._caller(request)
        return Json(await self._tokenizers.tokenize(await self._body(request)))

    async def detokenize(self, request: HttpRequest) -> ASGIApp:
        self._caller(request)
        return Json(await self._tokenizers.detokenize(await self._body(request)))

    async def tokenizer_info(self, request: HttpRequest) -> ASGIApp:
        self._caller(request)
        return Json(self._tokenizers.info(request.query_params.get("model", "")))

    async def version(self, request: HttpRequest) -> ASGIApp:
        return Json({"version": metadata.version("paceline")})

    async def load(self, request: HttpRequest) -> ASGIApp:
        """Answers under way or waiting, of this replica."""
        self._caller(request)
        stats = self._backend.stats()
        return Json({"server_load": stats.get("under_way", 0) + stats.get("waiting", 0)})

    async def openapi(self, request: HttpRequest) -> ASGIApp:
        return Json(described())

    async def docs(self, request: HttpRequest) -> ASGIApp:
        return HTMLResponse(page(), headers={"content-security-policy": PAGE_POLICY})

    async def models(self, request: HttpRequest) -> ASGIApp:
        self._caller(request)
        return Json({"object": "list", "data": [self._model(model) for model in self._backend.models()]})

    async def model(self, request: HttpRequest) -> ASGIApp:
        self._caller(request)
        wanted = request.path_params["model"]
        for model in self._backend.models():
            if model.model_id == wanted:
                return Json(self._model(model))
        raise NotFound(f"model {quoted(wanted)} is not served here")

    async def healthz(self, request: HttpRequest) -> ASGIApp:
        """This process serves: whoever restarts it for its own good asks here."""
        return Json({"status": "ok"})

    async def readyz(self, request: HttpRequest) -> ASGIApp:
        """It has a target to serve with: whoever routes clients to it asks here."""
        if any(model.verifiers for model in self._backend.models()):
            return Json({"status": "ok"})
        return Json({"status": "waiting for a target"}, status_code=503)

    async def status(self, request: HttpRequest) -> ASGIApp:
        """For the command line and for people; every replica on the port tells its own."""
        caller = self._caller(request)
        status: dict[str, object] = {"models": [self._model(model) for model in self._backend.models()]}
        if caller.admin:  # counters are of all tenants together, and name the workers
            status |= {"pid": os.getpid(), "stats": dict(self._backend.stats())}
        return Json(status)

    async def metrics(self, scraper: str, request: HttpRequest) -> ASGIApp:
        """For Prometheus, of all replicas together."""
        if not is_token(bearer(request), scraper) and not self._caller(request).admin:  # as for counters in ``status``
            raise Unauthenticated("metrics are told to admins: expected a key with `admin: true`")
        return Metrics(self._pages[request.url.path]())

    def _caller(self, request: HttpRequest) -> Caller:
        if self._names is not None:
            self._names.check(request.headers.get("host", ""))
        return self._keys.caller_of(headers_of(request.headers.items()))

    def _model(self, model: Model) -> dict[str, object]:
        more = {
            "fingerprint": model.fingerprint,
            "numerics_class": model.numerics_class,
            "context_length": model.context_length,
            "drafters": list(model.drafters),
            "verifiers": model.verifiers,
            "drafts": model.drafts,
        }
        return {
            "id": model.model_id,
            "object": "model",
            "created": self._created,
            "owned_by": "paceline",
            "paceline": more,
        }
