"""The router as its frontends see it, and a proxy that stands in for it until a verifier is connected."""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.errors import PacelineError, Unavailable
from paceline.common.types.requests import UNRESTRICTED, Model, Quota, Request, Started, StreamEvent
from paceline.router.images.chat import ChatImages
from paceline.router.tenants.meter import Meter
from paceline.router.validation import DEFAULT_CONTEXT_LENGTH
from paceline.text.chat_format import ChatFormat
from paceline.text.codec import TextCodec
from paceline.text.output_processor import TokenReader

log = logging.getLogger(__name__)

_INITIAL_BACKOFF_S = 0.25
_MAX_BACKOFF_S = 2.0
_NOT_CONNECTED = "the router is not connected to a verifier yet"


class Backend(Protocol):
    def stream(self, request: Request, meter: Meter | None = None) -> AsyncGenerator[StreamEvent]:
        """Yield Started, the chunks of the output, then Completed. Closing the generator aborts the request."""

    def models(self, tenant: str = "", quota: Quota = UNRESTRICTED) -> Sequence[Model]:
        """Return the models and routes that the tenant can use, without naming any other model."""

    def longest_context(self) -> int:
        """Return the longest context of any model, which bounds a request before its model is known."""

    def token_reader(self, started: Started, prompt: Sequence[int]) -> TokenReader | None:
        """Return a detokenizer positioned after the prompt, or None if the model has no tokenizer."""

    async def tokenizer_model(self, request: Request) -> str:
        """Return the request's model or, for a route, the first of its models that is up. Raises Unavailable.

        Rules apply only if the request has messages.
        """

    def codec(self, model: str, model_digest: str = "") -> tuple[TextCodec | None, int]:
        """Return the model's tokenizer, if any, and its context length. Raises NotFound."""

    def chat_format(self, model: str) -> ChatFormat:
        """Return how the model marks reasoning and tool calls. Raises NotFound."""

    async def prepare_images(self, request: Request) -> ChatImages:
        """Return a chat's images as its model would get them, for counting its tokens."""

    def record_rejection(self, request: Request, error: PacelineError) -> None:
        """Add a request that a frontend rejected as invalid to the audit log."""

    def num_requests(self, tenant: str) -> int:
        """Return the number of the tenant's running and waiting requests."""

    def refusal(self) -> str:
        """Return why every new request is refused although a verifier may be up, or an empty string."""

    def stats(self) -> Mapping[str, Any]:
        """Return JSON-serialisable counters and gauges."""

    async def close(self, grace_s: float) -> None:
        """Wait up to ``grace_s`` for running requests, fail the rest with Leaving, and disconnect from the workers."""


def listed_models(backend: Backend, tenant: str, quota: Quota) -> Sequence[Model]:
    """Return the models to list for a client. Raises Unavailable until one is known, so that clients keep waiting."""
    if not backend.models():
        raise Unavailable(_NOT_CONNECTED)
    return backend.models(tenant, quota)


class LazyBackend:
    """A backend that connects in the background, and until then lists no models and raises Unavailable.

    The frontends can therefore listen before the first verifier is up, and a late verifier needs no router restart.
    """

    def __init__(self, connect: Callable[[], Awaitable[Backend]]) -> None:
        self._router: Backend | None = None
        self._connect_error = _NOT_CONNECTED
        self._started_at = time.monotonic()
        self._task = asyncio.get_running_loop().create_task(self._keep_connecting(connect))

    async def _keep_connecting(self, connect: Callable[[], Awaitable[Backend]]) -> None:
        warn = RateLimitedLogger(log)
        backoff_s = _INITIAL_BACKOFF_S
        while self._router is None:
            attempt_start = time.monotonic()
            try:
                self._router = await connect()
            except PacelineError as error:
                self._connect_error = f"{_NOT_CONNECTED}: {error}"
                if time.monotonic() - attempt_start > _MAX_BACKOFF_S:
                    backoff_s = _INITIAL_BACKOFF_S  # the attempt itself waited, and a verifier may appear at any time
                warn("%s; retrying", self._connect_error)
                await asyncio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, _MAX_BACKOFF_S)

    async def wait_connected(self, timeout_s: float) -> None:
        await asyncio.wait((self._task,), timeout=timeout_s)

    @property
    def failure(self) -> BaseException | None:
        """The unexpected exception that ended the connection attempts, if any."""
        return self._task.exception() if self._task.done() and not self._task.cancelled() else None

    @property
    def unready_reason(self) -> str:
        """Why no model is served; empty if one is."""
        if any(model.verifiers for model in self.models()):
            return self.refusal()
        return self._connect_error if self._router is None else "no verifier is up"

    def stream(self, request: Request, meter: Meter | None = None) -> AsyncGenerator[StreamEvent]:
        return self._connected().stream(request, meter)

    def models(self, tenant: str = "", quota: Quota = UNRESTRICTED) -> Sequence[Model]:
        return self._router.models(tenant, quota) if self._router else ()

    def longest_context(self) -> int:
        return self._router.longest_context() if self._router else DEFAULT_CONTEXT_LENGTH

    def token_reader(self, started: Started, prompt: Sequence[int]) -> TokenReader | None:
        return self._connected().token_reader(started, prompt)

    async def tokenizer_model(self, request: Request) -> str:
        return await self._connected().tokenizer_model(request)

    def codec(self, model: str, model_digest: str = "") -> tuple[TextCodec | None, int]:
        return self._connected().codec(model, model_digest)

    def chat_format(self, model: str) -> ChatFormat:
        return self._connected().chat_format(model)

    async def prepare_images(self, request: Request) -> ChatImages:
        return await self._connected().prepare_images(request)

    def record_rejection(self, request: Request, error: PacelineError) -> None:
        if self._router is not None:
            self._router.record_rejection(request, error)

    def refusal(self) -> str:
        return self._router.refusal() if self._router else ""

    def num_requests(self, tenant: str) -> int:
        return self._router.num_requests(tenant) if self._router else 0

    def _connected(self) -> Backend:
        if self._router is None:
            raise Unavailable(_NOT_CONNECTED)  # the cause names workers, which clients must not see
        return self._router

    def stats(self) -> Mapping[str, Any]:
        own = {"connected": self._router is not None, "uptime_s": round(time.monotonic() - self._started_at, 3)}
        return own | dict(self._router.stats() if self._router else {})

    async def close(self, grace_s: float) -> None:
        await cancel_and_wait(self._task)
        if self._router is not None:
            await self._router.close(grace_s)
