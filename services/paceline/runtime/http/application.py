"""Applications made of handlers, whose errors become bodies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from paceline.runtime.http.errors import Json, error_response

Handler = Callable[[Request], Awaitable[ASGIApp]]
Pages = Mapping[str, Callable[[], str]]
"""Metrics by path: each is made when it is asked for."""
NO_PAGES: Pages = {}


class Metrics(Response):
    """Prometheus' text format."""

    media_type = "text/plain; version=0.0.4"


def bearer(request: Request) -> str:
    """The token that a request brings."""
    return request.headers.get("authorization", "").removeprefix("Bearer ")


def application(*handlers: tuple[str, str, Handler]) -> Starlette:
    """Args: handlers: method, path, and who answers."""
    app = Starlette(
        routes=[Route(path, _Endpoint(handler), methods=[method]) for method, path, handler in handlers],
        exception_handlers={HTTPException: _no_route},
    )
    app.router.redirect_slashes = False  # it would send requests, keys included, to whatever their host header says
    return app


class _Endpoint:
    """A handler as an ASGI application; its errors become OpenAI's bodies."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            response = await self._handler(Request(scope, receive))
        except ClientDisconnect:
            return  # while sending the body
        except Exception as error:  # noqa: BLE001 - told to the caller; a bug is logged
            response = error_response(error)
        await response(scope, receive, send)


async def _no_route(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException), error
    code, what = ("method_not_supported", "method") if error.status_code == 405 else ("unknown_url", "path")
    message = f"{request.method[:20]} {request.scope['path'][:200]}: no such {what} here"
    body = {"error": {"message": message, "type": "invalid_request_error", "param": None, "code": code}}
    return Json(body, status_code=error.status_code, headers=error.headers)
