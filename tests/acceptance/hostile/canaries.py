"""Canaries: valid requests with known responses, sent continuously alongside the other traffic."""

import asyncio
import multiprocessing
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

import httpx
from paceline_client import AsyncClient, GenerateOptions, PacelineError, Speculation

from tests.acceptance.hostile.payloads import Endpoint, abbreviate
from tests.acceptance.hostile.sender import DEADLINE_S, ClusterEndpoints

PROMPT = "The riders behind the lead rider"
MAX_TOKENS = 8
INTERVAL_S = 0.05
BASELINE_TIMEOUT_S = 60.0
_HTTP_BODIES: tuple[dict[str, Any], ...] = (
    {"prompt": PROMPT, "temperature": 0, "logprobs": 5},
    {"messages": [{"role": "user", "content": PROMPT}], "temperature": 0.8, "top_p": 0.9, "seed": 7, "logprobs": True},
    {"prompt": PROMPT, "seed": 8, "repetition_penalty": 1.2, "speculation": {"mode": "off"}, "logprobs": 2},
)
_SDK_OPTIONS: tuple[GenerateOptions, ...] = (
    {"max_tokens": MAX_TOKENS, "temperature": 0.0, "logprobs": 5, "speculation": Speculation("fixed", 4)},
    {"max_tokens": MAX_TOKENS, "temperature": 0.9, "top_k": 50, "seed": 9, "frequency_penalty": 0.5},
    {"max_tokens": MAX_TOKENS, "seed": 10, "regex": "[a-z ]+", "logprobs": 1},
)


@dataclass(frozen=True, slots=True)
class CanaryResult:
    started_at: float
    """On the monotonic clock, which all processes share."""
    latency_s: float
    mismatch: str = ""
    """The expected and the actual output, unless they are bitwise equal."""


class Canaries:
    """Sends the canary requests in turn. Create it with ``canaries``."""

    def __init__(self, http_client: httpx.AsyncClient, sdk_client: AsyncClient) -> None:
        self._http_client = http_client
        self._sdk_client = sdk_client
        self._expected: list[object] = []
        self.results: list[CanaryResult] = []

    async def record_baseline(self) -> None:
        """Send each request once to the idle cluster. Errors propagate, so that none becomes the expected output."""
        self._expected = [await self._send(index) for index in range(len(_HTTP_BODIES) + len(_SDK_OPTIONS))]

    async def repeat_until(self, should_stop: Callable[[], bool]) -> None:
        while not should_stop():
            index = len(self.results) % len(self._expected)
            started_at = time.monotonic()
            try:
                got = await self._send(index)
            except (PacelineError, httpx.HTTPError) as error:
                got = repr(error)
            expected = self._expected[index]
            mismatch = "" if got == expected else f"expected {abbreviate(repr(expected))}, got {abbreviate(repr(got))}"
            self.results.append(CanaryResult(started_at, time.monotonic() - started_at, mismatch))
            await asyncio.sleep(INTERVAL_S)

    async def _send(self, index: int) -> object:
        if index < len(_HTTP_BODIES):
            body = {**_HTTP_BODIES[index], "max_tokens": MAX_TOKENS}
            path = "/v1/completions" if "prompt" in body else "/v1/chat/completions"
            response = await self._http_client.post(path, json=body)
            if not response.is_success:
                raise httpx.HTTPError(f"{response.status_code}: {response.text}")
            return response.json()["choices"]
        completion = await self._sdk_client.generate(PROMPT, **_SDK_OPTIONS[index - len(_HTTP_BODIES)])
        return completion.text, tuple((token.id, token.logprobs) for token in completion.tokens)


@asynccontextmanager
async def canaries(endpoints: ClusterEndpoints, deadline_s: float = DEADLINE_S) -> AsyncIterator[Canaries]:
    """Yield canaries that have recorded their baseline."""
    (http_address,) = endpoints.addresses[Endpoint.HTTP]
    (grpc_address,) = endpoints.addresses[Endpoint.GRPC]
    async with (
        httpx.AsyncClient(base_url=f"http://{http_address}", timeout=deadline_s, trust_env=False) as http_client,
        AsyncClient(grpc_address, timeout=deadline_s) as sdk_client,
    ):
        sender = Canaries(http_client, sdk_client)
        await sender.record_baseline()
        yield sender


@contextmanager
def canary_process(endpoints: ClusterEndpoints) -> Iterator[list[CanaryResult]]:
    """Send canaries from a separate process, so that this one's event loop does not add to their latency.

    The yielded list is filled when the block ends.
    """
    results: list[CanaryResult] = []
    context = multiprocessing.get_context("spawn")
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=_canary_main, args=(endpoints, child_pipe), daemon=True)
    process.start()
    if not pipe.poll(BASELINE_TIMEOUT_S):
        raise TimeoutError(f"the canaries did not record their baseline within {BASELINE_TIMEOUT_S:g} s")
    pipe.recv()
    yield results
    pipe.send(None)
    results += pipe.recv()
    process.join()


def _canary_main(endpoints: ClusterEndpoints, pipe: Connection) -> None:
    """Signal that the baseline is recorded, send canaries until a message arrives, and reply with the results."""

    async def run() -> None:
        async with canaries(endpoints) as sender:
            pipe.send(None)
            await sender.repeat_until(pipe.poll)
            pipe.send(sender.results)

    asyncio.run(run())
