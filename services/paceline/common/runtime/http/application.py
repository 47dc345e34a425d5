"""Builds Starlette applications from handlers and converts their exceptions to error responses."""

from collections.abc import Awaitable, Callable, Mapping

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from paceline.common.runtime.http.errors import Json, error_response

Handler = Callable[[Request], Awaitable[ASGIApp]]
Pages = Mapping[str, Callable[[], str]]
"""Metrics renderers by path, called on each scrape."""
NO_PAGES: Pages = {}


class Metrics(Response):
    """Prometheus' text format."""

    media_type = "text/plain; version=0.0.4"


def bearer(request: Request) -> str:
    """Return the request's bearer token, or an empty string."""
    return request.headers.get("authorization", "").removeprefix("Bearer ")


def application(*handlers: tuple[str, str, Handler]) -> Starlette:
    app = Starlette(
        routes=[Route(path, _Endpoint(handler), methods=[method]) for method, path, handler in handlers],
        exception_handlers={HTTPException: _no_route},
    )
    app.router.redirect_slashes = False  # a redirect would send API keys to whatever the Host header names
    return app


class _Endpoint:
    """Adapts a handler to ASGI and turns its exceptions into OpenAI-style error responses."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            response = await self._handler(Request(scope, receive))
        except ClientDisconnect:
            return  # while sending the body
        except Exception as error:  # noqa: BLE001 - reported to the caller; unexpected errors are logged
            response = error_response(error)
        await response(scope, receive, send)


async def _no_route(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException), error
    code, what = ("method_not_supported", "method") if error.status_code == 405 else ("unknown_url", "path")
    message = f"{request.method[:20]} {request.scope['path'][:200]}: no such {what} here"
    body = {"error": {"message": message, "type": "invalid_request_error", "param": None, "code": code}}
    return Json(body, status_code=error.status_code, headers=error.headers)
