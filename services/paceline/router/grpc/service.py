"""The gRPC ingress: GenerationService over a router. It translates, calls, translates."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import replace

import grpc
from paceline_client._config import ROUNDS_KEY

from paceline.router.auth import Keys
from paceline.router.backend import Backend
from paceline.router.context import baggage_of, headers_of, trace_of
from paceline.router.grpc.wire import from_generate, refuse_unknown, to_model, to_response, to_rounds
from paceline.router.limits import longest_context
from paceline.runtime.calls import SLOW_READER_S, AuthInterceptor, Context, abort, writing
from paceline.runtime.certificates import Certificates
from paceline.runtime.server import WorkerServer
from paceline.types.errors import DeadlineExceeded, InvalidRequest, PacelineError
from paceline.types.requests import Committed, Event, Request
from paceline.v1 import generation_pb2 as generation
from paceline.v1 import generation_pb2_grpc as generation_grpc

SERVICE_NAME = generation.DESCRIPTOR.services_by_name["GenerationService"].full_name
MAX_ROUNDS = 64  # in one message: with all log probabilities about 1 MB

Write = Callable[[generation.GenerateResponse], Awaitable[None]]


class GenerationService(generation_grpc.GenerationServiceServicer):
    """The public API."""

    def __init__(
        self, backend: Backend, keys: Keys, *, http_port: int = 0, slow_reader_s: float = SLOW_READER_S
    ) -> None:
        self._backend, self._keys, self._slow_reader_s = backend, keys, slow_reader_s
        self._http_port = http_port

    async def Generate(self, message: generation.GenerateRequest, context: Context) -> None:  # noqa: N802
        """One answer. Written rather than yielded: a cancelled call then closes the router's generator at once."""
        try:
            headers = headers_of(context.invocation_metadata() or ())
            request, together = self._request(message, headers, context), _rounds_per_message(headers)
            async with (
                writing(context, self._slow_reader_s) as write,  # who stops reading must not hold a session for ever
                aclosing(self._backend.generate(request)) as events,
            ):
                await _send(events, write, together)
        except TimeoutError:
            await abort(context, DeadlineExceeded(f"the client read nothing for {self._slow_reader_s:g} s"))
        except Exception as error:  # noqa: BLE001 - told to the caller as a status; a bug is logged
            await abort(context, error)

    async def ListModels(  # noqa: N802
        self, message: generation.ListModelsRequest, context: Context
    ) -> generation.ListModelsResponse:
        """What is served just now."""
        try:
            refuse_unknown(message)
            models = [to_model(model) for model in self._backend.models()]
            return generation.ListModelsResponse(models=models, http_port=self._http_port)
        except Exception as error:
            await abort(context, error)
            raise  # abort always raises

    def _request(self, message: generation.GenerateRequest, headers: Mapping[str, str], context: Context) -> Request:
        caller = self._keys.caller_of(headers)
        caller.rate.admit()
        context.set_trailing_metadata(tuple(caller.rate.headers().items()))
        timeout_s = context.time_remaining()
        if timeout_s is not None and timeout_s <= 0:
            raise DeadlineExceeded("the deadline passed before the request was read")
        most = longest_context(self._backend.models())
        asked = from_generate(message, caller=caller, timeout_s=timeout_s, trace=trace_of(headers), most_tokens=most)
        return replace(asked, baggage=baggage_of(headers))


def grpc_ingress(
    backend: Backend,
    keys: Keys,
    host: str,
    port: int,
    *,
    max_calls: int,
    shared: bool,
    http_port: int = 0,
    certificates: Certificates | None = None,
) -> WorkerServer:
    """The gRPC server of one router; ``shared`` lets other replicas listen on the same port.

    Args:
        http_port: of the HTTP ingress beside it, which clients are told of.
    """
    service = GenerationService(backend, keys, http_port=http_port)
    add: Callable[[grpc.aio.Server], None] = lambda server: (  # noqa: E731
        generation_grpc.add_GenerationServiceServicer_to_server(service, server)  # type: ignore[no-untyped-call]
    )
    return WorkerServer(
        host,
        port,
        services=(SERVICE_NAME,),
        add=add,
        max_calls=max_calls,
        reuse_port=shared,
        certificates=certificates,
        interceptors=[AuthInterceptor(lambda metadata: keys.caller_of(headers_of(metadata)))],
    )


def _rounds_per_message(headers: Mapping[str, str]) -> int:
    asked = headers.get(ROUNDS_KEY, "1")
    if asked not in map(str, range(1, MAX_ROUNDS + 1)):
        raise InvalidRequest(ROUNDS_KEY, expected=f"a whole number from 1 to {MAX_ROUNDS}", got=asked)
    return int(asked)


async def _send(events: AsyncIterator[Event], write: Write, together: int) -> None:
    """Write an answer's events in their order, so many rounds in a message.

    The first round goes alone: it shows the client that the request gets on, and may be large with a prompt's scores.
    """
    held: list[Committed] = []
    holding = False

    async def flush() -> None:
        if held:
            await write(to_rounds(held))
            held.clear()

    try:
        async for event in events:
            if holding and isinstance(event, Committed):
                held.append(event)
                if len(held) == together:
                    await flush()
            else:
                await flush()
                await write(to_response(event))
                holding = together > 1 and isinstance(event, Committed)
    except PacelineError:
        await flush()  # the client resumes after all that was committed
        raise
