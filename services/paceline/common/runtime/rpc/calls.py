"""gRPC call handling: authentication, concurrency limits, request decoding and error reporting."""

import asyncio
import inspect
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, contextmanager
from typing import Any, cast

import grpc
from grpc_health.v1 import health

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc.status import RETRY_AFTER_KEY, status_of
from paceline.common.types.errors import InvalidRequest, Overloaded, PacelineError, Unauthenticated, Unavailable

log = logging.getLogger(__name__)


# Messages that cannot be decoded --------------------------------------------------------------------------------------
# gRPC logs a traceback for each one. We log with a rate limit and substitute a placeholder instead: our clients get
# an empty message, which goes through normal validation.


Decode = Callable[[bytes], Any]


def readable(channel: grpc.aio.Channel) -> grpc.aio.Channel:
    """Wrap a channel so that its stubs return an empty message in place of an undecodable one."""
    return cast(grpc.aio.Channel, _LenientChannel(channel))


def _lenient_decoder(decode: Decode, method: str, fallback: Callable[[], Any], warn: RateLimitedLogger) -> Decode:
    """Wrap ``decode`` to log a failure and return ``fallback()``."""

    def decoded(data: bytes) -> Any:
        try:
            return decode(data)
        except Exception as error:  # noqa: BLE001  # protobuf runtimes raise different exception types
            warn("%s: %d bytes cannot be decoded: %r", method, len(data), error)
            return fallback()

    return decoded


class _LenientChannel:
    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel
        self._warn = RateLimitedLogger(log)

    def __getattr__(self, kind: str) -> Callable[..., Any]:
        """Wrap ``unary_unary`` and the other factories from which a stub builds its methods."""
        make = getattr(self._channel, kind)

        def method(name: str, *, response_deserializer: Decode, **options: Any) -> Any:
            decode = _lenient_decoder(response_deserializer, name, lambda: response_deserializer(b""), self._warn)
            return make(name, response_deserializer=decode, **options)

        return method


# Calls ----------------------------------------------------------------------------------------------------------------


Context = grpc.aio.ServicerContext[Any, Any]
type Handler = grpc.RpcMethodHandler[Any, Any]
type Continuation = Callable[[grpc.HandlerCallDetails], Awaitable[Handler | None]]
Slot = Callable[[Context], AbstractAsyncContextManager[None]]
Metadata = Iterable[tuple[str, str | bytes]]

MAX_DETAILS_CHARS = 600  # up to 12 bytes each when escaped; clients drop calls with trailers over 8 to 16 KiB
REQUEST_TIMEOUT_S = 10.0  # from the start of a unary-request call until its message arrives
SLOW_READER_S = 60.0  # a gRPC or HTTP client that reads nothing for this long is disconnected
MAX_AUXILIARY_CALLS = 64  # concurrent health and reflection calls
RETRY_AFTER_S = 1.0
HEALTH_CHECK = f"/{health.SERVICE_NAME}/Check"


async def abort(context: Context, error: Exception) -> None:
    """End a call with the error's status. Unexpected errors are logged, and their details are not sent."""
    status = status_of(error)
    if not isinstance(error, PacelineError):
        log.error("internal error: %r", error, exc_info=error)
        await context.abort(status.code, "internal error; the service's log has the details")
    trailing: tuple[tuple[str, str], ...] = ()
    if error.retry_after_s is not None:
        trailing = ((RETRY_AFTER_KEY, str(int(error.retry_after_s * 1000))),)
    await context.abort(status.code, str(error)[:MAX_DETAILS_CHARS], trailing)


@asynccontextmanager
async def abort_on_error(context: Context) -> AsyncIterator[None]:
    """Abort the call with the matching status if the block raises."""
    try:
        yield
    except Exception as error:  # noqa: BLE001  # abort logs unexpected errors
        await abort(context, error)


@asynccontextmanager
async def writing(context: Context, timeout_s: float) -> AsyncIterator[Callable[[Any], Awaitable[None]]]:
    """Yield a ``context.write`` wrapper; the block raises TimeoutError if a write stalls for ``timeout_s``.

    All messages share one timer, because setting and cancelling one per message costs as much as building the message.
    """
    loop = asyncio.get_running_loop()
    write_started_at: float | None = None  # start of the pending write
    timer: asyncio.TimerHandle

    async def write(message: Any) -> None:
        nonlocal write_started_at
        write_started_at = loop.time()
        try:
            await context.write(message)
        except grpc.aio.InternalError as error:  # the client has left, but gRPC has yet to cancel the handler
            raise asyncio.CancelledError from error
        write_started_at = None

    def check_stall() -> None:
        nonlocal timer
        waited_s = 0.0 if write_started_at is None else loop.time() - write_started_at
        if waited_s >= timeout_s:
            timeout.reschedule(0)
        else:
            timer = loop.call_later(timeout_s - waited_s, check_stall)

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(timeout_s, check_stall)
        try:
            yield write
        finally:
            timer.cancel()


class AuthInterceptor(grpc.aio.ServerInterceptor):
    """Rejects unauthenticated calls before reading them. Health checks are exempt, so that probes work.

    Args:
        check: Validates a call's metadata; raises Unauthenticated.
    """

    def __init__(self, check: Callable[[Metadata], object]) -> None:
        self._check = check

    async def intercept_service(self, continuation: Continuation, details: grpc.HandlerCallDetails) -> Handler | None:
        if details.method != HEALTH_CHECK:
            try:
                self._check(details.invocation_metadata or ())
            except Unauthenticated as error:
                return _refusal(error)
        return await continuation(details)


def _refusal(error: Unauthenticated) -> Handler:
    async def refuse(requests: object, context: Context) -> None:
        await abort(context, error)

    return grpc.stream_stream_rpc_method_handler(refuse)


class CallLimiter(grpc.aio.ServerInterceptor):
    """Limits concurrent calls and decodes their requests.

    This must be the innermost interceptor, so that calls rejected by the others take no slot and are never read. A call
    holds its slot from the start, even before its request arrives, which gRPC alone would wait for forever. Health and
    reflection calls may be unauthenticated, so they have a small separate pool that evicts its oldest call.

    An undecodable message affects only its sender: a unary request is rejected and a stream continues. (gRPC's default
    is a traceback and UNKNOWN.)

    Args:
        services: The application services. Their streams receive None for an undecodable message; streams of other
            services receive an empty message.
        max_calls: Concurrent calls above this limit are rejected.
    """

    def __init__(
        self, services: Sequence[str], max_calls: int, *, request_timeout_s: float = REQUEST_TIMEOUT_S
    ) -> None:
        self._services = frozenset(services)
        self._max_calls = max_calls
        self._request_timeout_s = request_timeout_s
        self._num_running = 0
        self._may_end = asyncio.Event()
        self._may_end.set()
        self.last_released_at = -math.inf  # when a call last ended, in the event loop's time
        self._auxiliary_calls: dict[asyncio.Timeout, None] = {}  # oldest first
        self._warn = RateLimitedLogger(log)

    async def intercept_service(self, continuation: Continuation, details: grpc.HandlerCallDetails) -> Handler | None:
        handler: Any = await continuation(details)
        if handler is None:
            return None
        method = str(details.method)
        decode = handler.request_deserializer
        is_application_call = method.split("/")[1] in self._services
        empty = None if is_application_call or not handler.request_streaming else decode(b"")
        # Register every method as client-streaming, so that requests are read here rather than by gRPC.
        make, respond = (
            (grpc.stream_stream_rpc_method_handler, self._stream)
            if handler.response_streaming
            else (grpc.stream_unary_rpc_method_handler, self._unary)
        )
        return make(
            respond(handler, self._slot if is_application_call else self._auxiliary_slot),
            request_deserializer=_lenient_decoder(decode, method, lambda: empty, self._warn),
            response_serializer=handler.response_serializer,
        )

    def _unary(self, handler: Any, slot: Slot) -> Callable[..., Any]:
        behaviour = handler.stream_unary or handler.unary_unary

        async def unary(requests: AsyncIterator[Any], context: Context) -> Any:
            async with slot(context):
                return await behaviour(requests if handler.request_streaming else await self._request(context), context)

        return unary

    def _stream(self, handler: Any, slot: Slot) -> Callable[..., Any]:
        behaviour = handler.stream_stream or handler.unary_stream

        async def stream(requests: AsyncIterator[Any], context: Context) -> None:
            async with slot(context):
                responses = behaviour(requests if handler.request_streaming else await self._request(context), context)
                if inspect.isawaitable(responses):  # the handler writes its own responses
                    await responses
                    return
                async with aclosing(responses):
                    async for response in responses:
                        await context.write(response)

        return stream

    async def _request(self, context: Context) -> Any:
        """Read a unary request, or abort the call."""
        async with abort_on_error(context):
            try:
                async with asyncio.timeout(self._request_timeout_s):
                    request = await context.read()
            except TimeoutError:
                # This process may be the one that stalled. No work has begun, so the caller can retry.
                raise Unavailable(f"no request received within {self._request_timeout_s:g} s") from None
            if request is None or request is grpc.aio.EOF:
                problem = "the request is missing or cannot be decoded"
                raise InvalidRequest("message", problem=problem, hint="check that the client uses Paceline's protos")
            return request

    @asynccontextmanager
    async def _slot(self, context: Context) -> AsyncIterator[None]:
        if self._num_running >= self._max_calls:
            await abort(
                context, Overloaded(f"{self._num_running} calls are already in progress", retry_after_s=RETRY_AFTER_S)
            )
        self._num_running += 1
        try:
            yield
            await self._may_end.wait()
        finally:
            self._num_running -= 1
            self.last_released_at = asyncio.get_running_loop().time()

    @contextmanager
    def holding_calls(self) -> Iterator[None]:
        """Within the block, calls that succeed send their responses, but not yet their status."""
        self._may_end.clear()
        try:
            yield
        finally:
            self._may_end.set()

    @asynccontextmanager
    async def _auxiliary_slot(self, context: Context) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(None) as slot:
                self._auxiliary_calls[slot] = None
                if len(self._auxiliary_calls) > MAX_AUXILIARY_CALLS:
                    oldest = next(iter(self._auxiliary_calls))
                    del self._auxiliary_calls[oldest]
                    oldest.reschedule(0)
                try:
                    yield
                finally:
                    self._auxiliary_calls.pop(slot, None)
        except TimeoutError:
            await abort(
                context, Overloaded("too many concurrent health and reflection calls", retry_after_s=RETRY_AFTER_S)
            )
