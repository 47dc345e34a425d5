"""Clients that repeat one request, over the SDK or plain HTTP, and compare each response with a baseline."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass, field
from enum import Enum
from itertools import pairwise
from typing import Any

import httpx
from paceline_client import AsyncClient, GenerateOptions, PacelineError, Speculation

DEADLINE_S = 180.0
"""The deadline of a request. It is long because the SDK must outlast every outage within it."""
RETRY_DELAY_S = 0.5
"""The delay before a plain HTTP client retries after an error, as in OpenAI's clients."""


class ResponseOutcome(Enum):
    IDENTICAL = "identical to the baseline"
    DIFFERENT = "different"
    LOST = "lost"
    """The SDK gave up."""
    HTTP_ERROR = "ended by an error"
    """An HTTP response failed unmistakably: with an error status, an error event or a broken connection."""
    TRUNCATED = "truncated"
    """An HTTP response ended early without any sign of an error."""


class _ErrorResponse(Exception):
    """An HTTP response had an error status or an error event."""


class _TruncatedResponse(Exception):
    """An HTTP response was incomplete and reported no error."""


@dataclass(slots=True)
class ResponseRecord:
    """The timing and outcome of one response."""

    timestamps: list[float]
    """Monotonic times of the request, of each chunk, and (except for a baseline) of the end."""
    outcome: ResponseOutcome = ResponseOutcome.IDENTICAL
    detail: str = ""
    """The error or the difference, if there was one."""
    resumes: int = 0
    streamed: bool = True

    def overlaps(self, start: float, end: float) -> bool:
        """Return whether the request was running at any time in the interval."""
        return self.timestamps[0] < end and self.timestamps[-1] > start

    def stall_s(self, start: float, end: float) -> float:
        """Return the longest time without a new chunk within the interval."""
        return max([0.0, *(min(later, end) - max(earlier, start) for earlier, later in pairwise(self.timestamps))])


SendRequest = Callable[[ResponseRecord], Awaitable[object]]
"""Sends a request, adds the time of each chunk to the record, and returns the output to compare."""


@dataclass(slots=True)
class ProbeClient:
    """A client that repeats one request and records every response."""

    name: str
    send: SendRequest
    expected: object = None
    """The output of an undisturbed cluster."""
    responses: list[ResponseRecord] = field(default_factory=list)

    async def record_baseline(self) -> ResponseRecord:
        """Send the request to an undisturbed cluster and expect that output from now on. Errors propagate."""
        response = ResponseRecord([time.monotonic()])
        self.expected = await self.send(response)
        return response

    async def repeat_until(self, should_stop: Callable[[], bool]) -> None:
        while not should_stop():
            response = await self.request_once()
            # A closed SDK client fails without awaiting, so retrying at once would block the event loop for good.
            if response.outcome in (ResponseOutcome.HTTP_ERROR, ResponseOutcome.LOST):
                await asyncio.sleep(RETRY_DELAY_S)

    async def request_once(self) -> ResponseRecord:
        response = ResponseRecord([time.monotonic()])
        response.outcome, response.detail = await self._send_and_classify(response)
        response.timestamps.append(time.monotonic())
        self.responses.append(response)
        return response

    async def _send_and_classify(self, response: ResponseRecord) -> tuple[ResponseOutcome, str]:
        try:
            output = await self.send(response)
        except PacelineError as error:
            return ResponseOutcome.LOST, f"{type(error).__name__}: {error}"
        except (httpx.HTTPError, _ErrorResponse) as error:
            return ResponseOutcome.HTTP_ERROR, str(error) or type(error).__name__
        except _TruncatedResponse as error:
            return ResponseOutcome.TRUNCATED, str(error)
        if output != self.expected:
            return ResponseOutcome.DIFFERENT, f"expected {self.expected!r}, got {output!r}"
        return ResponseOutcome.IDENTICAL, ""


def sdk_sender(client: AsyncClient, prompt: str, options: GenerateOptions) -> SendRequest:
    """Return a sender whose output is the token ids and the text. The timeout defaults to ``DEADLINE_S``."""
    with_timeout: GenerateOptions = {"timeout": DEADLINE_S, **options}

    async def send(record: ResponseRecord) -> object:
        async with client.stream(prompt, **with_timeout) as stream:
            async for _ in stream:
                record.timestamps.append(time.monotonic())
            completion = await stream.result()
        record.resumes = completion.resumes
        return completion.token_ids, completion.text

    return send


def http_sender(client: httpx.AsyncClient, prompt: str, options: GenerateOptions, *, stream: bool) -> SendRequest:
    """Return a sender whose output is the text and the finish reason."""
    speculation = options.get("speculation") or Speculation()
    body = {**options, "prompt": prompt, "speculation": asdict(speculation), "stream": stream}

    async def send(record: ResponseRecord) -> object:
        record.streamed = stream
        text = ""
        finish_reason = None
        async with client.stream("POST", "/v1/completions", json=body) as response:
            if response.status_code != httpx.codes.OK:
                raise _ErrorResponse(f"{response.status_code}: {(await response.aread()).decode()}")
            async for event in _sse_events(response) if stream else _body_as_event(response):
                record.timestamps.append(time.monotonic())
                if "error" in event:
                    raise _ErrorResponse(f"error event: {event['error']['message']}")
                (choice,) = event["choices"]
                text += choice["text"]
                finish_reason = choice["finish_reason"] or finish_reason
        return text, finish_reason

    return send


async def _sse_events(response: httpx.Response) -> AsyncIterator[dict[str, Any]]:
    """Yield the server-sent events. A stream that ends without ``[DONE]`` is truncated."""
    event: dict[str, Any] = {}
    async for line in response.aiter_lines():
        if line == "data: [DONE]":
            return
        if line.startswith("data: "):
            yield (event := json.loads(line.removeprefix("data: ")))
    raise _TruncatedResponse(f"the last event was {event}")


async def _body_as_event(response: httpx.Response) -> AsyncIterator[dict[str, Any]]:
    try:
        yield json.loads(await response.aread())
    except ValueError as error:
        raise _TruncatedResponse(f"the body is not valid JSON: {error}") from error


@asynccontextmanager
async def probe_clients(
    grpc_address: str, http_url: str, requests: Sequence[tuple[str, GenerateOptions]], *, http_every: int = 0
) -> AsyncIterator[list[ProbeClient]]:
    """Yield one client per request. Every ``http_every``-th uses HTTP, alternately with and without streaming."""
    async with AsyncExitStack() as stack:
        # Within a process, gRPC shares one connection per spelling of an address. Two spellings give two connections,
        # which the kernel may assign to different router replicas.
        spellings = [grpc_address.replace("127.0.0.1", host) for host in ("127.0.0.1", "localhost")]
        sdk_clients = [await stack.enter_async_context(AsyncClient(spelling)) for spelling in spellings]
        http_client = httpx.AsyncClient(base_url=http_url, timeout=DEADLINE_S, trust_env=False)
        await stack.enter_async_context(http_client)
        probes = []
        for index, (prompt, options) in enumerate(requests):
            if http_every and index % http_every == 0:
                stream = index // http_every % 2 == 0
                send = http_sender(http_client, prompt, options, stream=stream)
                transport = "HTTP, streamed" if stream else "HTTP"
            else:
                send = sdk_sender(sdk_clients[index % len(sdk_clients)], prompt, options)
                transport = "the SDK"
            probes.append(ProbeClient(f"{prompt!r} over {transport}", send))
        yield probes
