"""Rejects calls to unknown methods before grpcio decodes their names.

grpcio 1.85 decodes the name in its accept loop, so one packet with a non-UTF-8 name would stop the server. All our
methods are registered with gRPC, so every unregistered call can be rejected.
"""

import asyncio
from contextlib import suppress
from typing import Any

import grpc
from grpc._cython import cygrpc


class _Server(cygrpc.AioServer):  # type: ignore[misc]  # it has no types
    """Overrides a private grpcio method; this has no effect on versions that lack it."""

    async def _request_call(self) -> Any:
        """Reject every unregistered call, and never return."""
        while True:
            call = await super()._request_call()
            asyncio.ensure_future(_refuse(call)).add_done_callback(asyncio.Future.exception)


async def _refuse(call: Any) -> None:
    context = cygrpc._ServicerContext(call, None, None, asyncio.get_running_loop())  # noqa: SLF001
    with suppress(grpc.aio.AbortError):
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "no such method here")


def server(**options: Any) -> grpc.aio.Server:
    """Like ``grpc.aio.server``, but serves only methods registered by generated code."""
    original, cygrpc.AioServer = cygrpc.AioServer, _Server
    try:
        return grpc.aio.server(**options)
    finally:
        cygrpc.AioServer = original
