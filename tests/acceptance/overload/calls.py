"""The ways in which a client of an overloaded service sends a request, and what may become of it."""

from __future__ import annotations

import asyncio
import itertools
import json
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

import grpc
import httpx
from paceline.v1 import common_pb2 as common
from paceline.v1 import generation_pb2 as generation
from paceline.v1 import generation_pb2_grpc as generation_grpc
from paceline_client import AsyncClient, OverloadedError, PacelineError
from paceline_client.transport import IDEMPOTENCY_KEY, RETRY_NUMBER_KEY

from tests.acceptance.chaos.probes import DEADLINE_S
from tests.acceptance.overload.service import API_KEY, FALLBACK, FIRST_TOKEN_TIMEOUT_S, PRIMARY, ROUTE, Service, bearer

REQUEST_ID_PREFIX = "crowd-"
PROMPT = "Is there room?"
MAX_TOKENS = 24
MAX_CHOICES = 3
SAMPLING = {"temperature": 0.8, "seed": 7}
QUEUED_S = 0.4  # the time after which an impatient client acts; a free verifier responds sooner

_RETRY_AFTER_KEY = "paceline-retry-after-ms"
_FIRST_TOKEN_TIMEOUT = f"no token was generated within {FIRST_TOKEN_TIMEOUT_S:g} s"
_INTERRUPTIONS = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.CANCELLED,  # gRPC's answer to a call that meets its server's shutdown; the SDK retries it
    grpc.StatusCode.FAILED_PRECONDITION,  # by a retry
)


class Outcome(Enum):
    SERVED = "served"
    REFUSED = "refused"
    """With 429 or RESOURCE_EXHAUSTED and a time to retry, before any output."""
    TIMED_OUT = "timed out"
    """The route's first model had no token in time and the fallback failed too. A client gets the first error."""
    CANCELLED = "cancelled"
    INTERRUPTED = "interrupted"
    """By an explicit error that only a fault may cause. The SDK hides these."""
    FAILED = "failed"


class _Ended(Exception):
    def __init__(self, outcome: Outcome, detail: str) -> None:
        super().__init__(detail)
        self.outcome = outcome


@dataclass(slots=True)
class Call:
    """A request and what became of it. Times are monotonic."""

    kind: str
    model: str = PRIMARY
    num_choices: int = 1
    started_at: float = field(default_factory=time.monotonic)
    ended_at: float = 0.0
    texts: defaultdict[int, str] = field(default_factory=lambda: defaultdict(str))  # by choice
    fell_back: bool = False
    acted_while_queued: bool = False  # it was retried or cancelled before the router had responded
    outcome: Outcome = Outcome.SERVED
    detail: str = ""

    def __str__(self) -> str:
        times = f"from {self.started_at:.1f} to {self.ended_at:.1f}"
        return f"{self.kind} to {self.model}, n={self.num_choices}, {times}: {self.outcome.value} {self.detail}"


Send = Callable[[Call], Awaitable[None]]


class Caller:
    """Its senders fill in a call. ``attempt`` runs one and judges the result."""

    def __init__(self, channel: grpc.aio.Channel, sdk: AsyncClient, http: httpx.AsyncClient) -> None:
        self.expected: Mapping[int, str] = {}  # the text of each choice
        self._stub = generation_grpc.GenerationServiceStub(channel)
        self._sdk = sdk
        self._http = http
        self._request_ids = (f"{REQUEST_ID_PREFIX}{number}" for number in itertools.count())

    async def record_baseline(self) -> None:
        """The service must be idle."""
        call = Call("baseline", num_choices=MAX_CHOICES)
        await self.http(call)
        self.expected = dict(call.texts)

    async def attempt(self, send: Send, call: Call) -> Call:
        try:
            async with asyncio.timeout(DEADLINE_S):
                await send(call)
        except TimeoutError:
            call.outcome, call.detail = Outcome.FAILED, f"no end within {DEADLINE_S:g} s"
        except (_Ended, grpc.aio.AioRpcError, PacelineError, httpx.TransportError) as error:
            call.outcome, call.detail = _outcome_of(error), _describe(error)
        call.ended_at = time.monotonic()
        self._judge(call)
        return call

    def _judge(self, call: Call) -> None:
        if call.model == ROUTE and _FIRST_TOKEN_TIMEOUT in call.detail:
            # After another choice's output, only a fault of both models can cause this.
            call.outcome = Outcome.INTERRUPTED if any(call.texts.values()) else Outcome.TIMED_OUT
        if call.outcome is Outcome.REFUSED and any(call.texts.values()):
            call.outcome, call.detail = Outcome.FAILED, f"refused after some output: {call.detail}"
        expected = {choice: self.expected[choice] for choice in range(call.num_choices)}
        is_prefix = all(expected.get(choice, "").startswith(text) for choice, text in call.texts.items())
        if not is_prefix or (call.outcome is Outcome.SERVED and call.texts != expected):
            call.outcome, call.detail = Outcome.FAILED, f"expected {expected}, got {dict(call.texts)}"

    async def sdk(self, call: Call) -> None:
        options = {"model": call.model, "max_tokens": MAX_TOKENS, "request_id": next(self._request_ids), **SAMPLING}
        async with self._sdk.stream(PROMPT, **options) as stream:
            async for chunk in stream:
                call.texts[0] += chunk.text

    async def http(self, call: Call, *, stream: bool = False, via: httpx.AsyncClient | None = None) -> None:
        body = {"model": call.model, "prompt": PROMPT, "max_tokens": MAX_TOKENS, "n": call.num_choices, **SAMPLING}
        headers = bearer(API_KEY) | {"x-request-id": next(self._request_ids)}
        async with (via or self._http).stream(
            "POST", "/v1/completions", json=body | {"stream": stream}, headers=headers
        ) as reply:
            if reply.status_code != httpx.codes.OK:
                raise _Ended(_outcome_of_status(reply), f"{reply.status_code} {(await reply.aread()).decode()}")
            if not stream:
                _add_event(call, json.loads(await reply.aread()))
                return
            async for line in reply.aiter_lines():
                if line == "data: [DONE]":
                    return
                if line.startswith("data: "):
                    _add_event(call, json.loads(line.removeprefix("data: ")))
        raise _Ended(Outcome.FAILED, "the stream ended without an error")

    async def http_stream(self, call: Call) -> None:
        await self.http(call, stream=True)

    async def grpc(self, call: Call, *, key: str = "", retry_number: int = 0) -> None:
        async with self.open(self.request(call.model), key, retry_number) as stream:
            await _read_all(stream, call)

    async def retry(self, call: Call, *, cancels_first: bool = False) -> None:
        """Repeat a call with its idempotency key, as a client does that takes its connection for lost."""
        key = secrets.token_hex(16)
        async with self.open(self.request(call.model), key) as first:
            response = asyncio.create_task(_read_one(first))
            try:
                await asyncio.sleep(QUEUED_S)
                call.acted_while_queued = not response.done()
                if cancels_first:
                    asyncio.get_running_loop().call_later(QUEUED_S, first.cancel)
                await self.grpc(call, key=key, retry_number=1)
            finally:
                response.cancel()
                await asyncio.gather(response, return_exceptions=True)

    async def retry_and_cancel_first(self, call: Call) -> None:
        await self.retry(call, cancels_first=True)

    async def resume(self, call: Call) -> None:
        """Drop a stream after its first round, and continue it on another."""
        request = self.request(call.model)
        async with self.open(request) as stream:
            started = (await stream.read()).started
            tokens = (await stream.read()).tokens
        request.model = started.model
        request.ClearField("text")
        request.resume.CopyFrom(
            generation.Resume(
                prompt_token_ids=started.prompt_token_ids,
                seed=started.seed,
                numerics_class=started.numerics_class,
                lease_epoch=tokens.lease_epoch,
                session_id=started.session_id,
                committed_token_ids=tokens.token_ids,
            )
        )
        async with self.open(request) as stream:
            await _read_all(stream, call, text_so_far=tokens.text)

    async def unknown_resume(self, call: Call) -> None:
        """Resume a session that no router has seen, from its first token."""
        request = self.request(call.model)
        request.ClearField("text")
        request.resume.CopyFrom(
            generation.Resume(
                prompt_token_ids=PROMPT.encode(), seed=SAMPLING["seed"], lease_epoch=1, session_id=secrets.token_hex(8)
            )
        )
        async with self.open(request) as stream:
            await _read_all(stream, call)

    def request(self, model: str, max_tokens: int = MAX_TOKENS) -> generation.GenerateRequest:
        sampling = common.SamplingOptions(max_tokens=max_tokens, **SAMPLING)
        return generation.GenerateRequest(
            model=model, text=PROMPT, sampling=sampling, request_id=next(self._request_ids)
        )

    @asynccontextmanager
    async def open(
        self, request: generation.GenerateRequest, key: str = "", retry_number: int = 0
    ) -> AsyncIterator[Any]:
        """Start a gRPC call, and cancel it on exit."""
        metadata = bearer(API_KEY)
        if key:
            metadata |= {IDEMPOTENCY_KEY: key, RETRY_NUMBER_KEY: str(retry_number)}
        stream = self._stub.Generate(request, metadata=tuple(metadata.items()))
        try:
            yield stream
        finally:
            stream.cancel()


def cancelled_after(delay_s: float, send: Send) -> Send:
    """``send`` must stream, since the absence of output is the sign that the request is still queued."""

    async def send_and_cancel(call: Call) -> None:
        try:
            async with asyncio.timeout(delay_s):
                await send(call)
        except TimeoutError:
            call.outcome, call.acted_while_queued = Outcome.CANCELLED, not call.texts

    return send_and_cancel


@asynccontextmanager
async def connected_caller(service: Service) -> AsyncIterator[Caller]:
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_reconnect_backoff_ms", 1000)]
    new_connections = httpx.Limits(max_keepalive_connections=0)  # they spread over the replicas
    async with (
        grpc.aio.insecure_channel(service.grpc_address, options) as channel,
        AsyncClient(service.grpc_address, api_key=API_KEY) as sdk,
        httpx.AsyncClient(base_url=service.http_url, timeout=None, limits=new_connections, trust_env=False) as http,
    ):
        yield Caller(channel, sdk, http)


async def _read_one(stream: Any) -> None:
    await stream.read()


async def _read_all(stream: Any, call: Call, text_so_far: str = "") -> None:
    """A router cannot tell a resume from an invented one, so it may refuse it until it has started it."""
    async for response in stream:
        if response.HasField("started"):
            call.texts[0] = text_so_far
            call.fell_back = bool(response.started.route.failed)
        call.texts[0] += response.tokens.text


def _add_event(call: Call, event: dict[str, Any]) -> None:
    if error := event.get("error"):
        is_unavailable = error.get("code") == "service_unavailable"
        raise _Ended(Outcome.INTERRUPTED if is_unavailable else Outcome.FAILED, f"error event {error}")
    call.fell_back |= event["model"] == FALLBACK
    for choice in event["choices"]:
        call.texts[choice["index"]] += choice["text"]


def _describe(error: Exception) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name}: {error.details()}"
    return str(error) if isinstance(error, _Ended) else f"{type(error).__name__}: {error}"


def _outcome_of_status(reply: httpx.Response) -> Outcome:
    if reply.status_code == httpx.codes.TOO_MANY_REQUESTS and reply.headers.get("retry-after", "").isdigit():
        return Outcome.REFUSED
    return Outcome.INTERRUPTED if reply.status_code == httpx.codes.SERVICE_UNAVAILABLE else Outcome.FAILED


def _outcome_of(error: Exception) -> Outcome:
    if isinstance(error, _Ended):
        return error.outcome
    if isinstance(error, httpx.TransportError):
        return Outcome.INTERRUPTED
    if isinstance(error, grpc.aio.AioRpcError):
        if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED and _RETRY_AFTER_KEY in error.trailing_metadata():
            return Outcome.REFUSED
        return Outcome.INTERRUPTED if error.code() in _INTERRUPTIONS else Outcome.FAILED
    is_refusal = isinstance(error, OverloadedError) and error.retry_after_s is not None
    return Outcome.REFUSED if is_refusal else Outcome.FAILED
