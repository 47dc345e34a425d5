"""The ``largest`` case of ``bench fairness``: a light tenant's token gaps while another sends the largest requests."""

import asyncio
import itertools
import math
import tempfile
import time
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import grpc
import httpx
from paceline_client.proxies import DIRECT

from bench.lib import stats
from bench.lib.checkout import RunningCluster, paceline_up
from bench.serving.fairness_requests import GENERATE_RPC, KINDS, LargeRequest

MODEL = "fake:step_ms=8"
LIGHT_KEY = "pk-light-tenant"
HEAVY_KEY = "pk-heavy-tenant"
LIGHT_OUTPUT_TOKENS = 64
PHASE_S = 6.5
NUM_VARIANTS = 3  # of each request, built beforehand so that this process stays idle; together they exceed the KV cache
TIMEOUT_S = 30.0
MAX_GAP_RATIO = 3.0


@dataclass(slots=True)
class Observed:
    """What one tenant saw during one phase."""

    num_completed: int = 0
    failures: list[str] = field(default_factory=list)
    gaps_s: list[float] = field(default_factory=list)  # between the chunks of a response, each of which is one round
    first_token_s: list[float] = field(default_factory=list)

    @property
    def p99_gap_s(self) -> float:
        return sorted(self.gaps_s)[math.ceil(0.99 * len(self.gaps_s)) - 1] if self.gaps_s else math.inf

    def summary(self) -> str:
        return (
            f"{len(self.gaps_s)} gaps, p99 {1e3 * self.p99_gap_s:.1f} ms, "
            f"longest {1e3 * max(self.gaps_s, default=math.inf):.0f} ms; "
            f"slowest first token {1e3 * max(self.first_token_s, default=math.inf):.0f} ms"
        )


async def stream_light_request(client: httpx.AsyncClient, observed: Observed) -> None:
    body = {"prompt": "hello", "max_tokens": LIGHT_OUTPUT_TOKENS, "ignore_eos": True, "stream": True}
    headers = {"authorization": f"Bearer {LIGHT_KEY}"}
    samples_s, previous, last_line = observed.first_token_s, time.perf_counter(), ""
    try:
        async with client.stream("POST", "/v1/completions", json=body, headers=headers) as response:
            async for line in response.aiter_lines():
                last_line = line or last_line
                if '"finish_reason":null' in line:
                    now = time.perf_counter()
                    samples_s.append(now - previous)
                    samples_s, previous = observed.gaps_s, now
    except httpx.HTTPError as error:
        last_line = repr(error)
    if last_line != "data: [DONE]":
        observed.failures.append(last_line)


async def send_large_request(client: httpx.AsyncClient, channel: grpc.aio.Channel, request: LargeRequest) -> str:
    """Return the error, if any. Responses are discarded unparsed, so that they do not delay the light client."""
    headers = {"authorization": f"Bearer {HEAVY_KEY}"}
    try:
        if request.path == GENERATE_RPC:
            generate: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(request.path)
            async for _ in generate(request.content, metadata=tuple(headers.items())):
                pass
            return ""
        headers |= {"content-type": "application/json", "content-encoding": request.encoding}
        async with client.stream("POST", request.path, content=request.content, headers=headers) as response:
            if response.is_error:
                return (await response.aread()).decode()
            async for _ in response.aiter_raw():
                pass
    except (httpx.HTTPError, grpc.RpcError) as error:
        return repr(error)
    return ""


async def observe_light_tenant(client: httpx.AsyncClient, during: Awaitable[None]) -> Observed:
    """Stream one response after another. The last is read to its end, so that no stall goes uncounted."""
    observed, other = Observed(), asyncio.ensure_future(during)
    while not other.done():
        await stream_light_request(client, observed)
    await other
    return observed


async def measure_kinds(cluster: RunningCluster, kinds: Sequence[str], phase_s: float) -> bool:
    async with (
        httpx.AsyncClient(base_url=cluster.addresses["http"], timeout=TIMEOUT_S + phase_s, trust_env=False) as client,
        grpc.aio.insecure_channel(cluster.addresses["grpc"], [DIRECT]) as channel,
    ):

        async def send_repeatedly(requests: Sequence[LargeRequest], observed: Observed) -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(phase_s):
                    for request in itertools.cycle(requests):
                        if error := await send_large_request(client, channel, request):
                            observed.failures.append(error)
                        else:
                            observed.num_completed += 1

        await stream_light_request(client, Observed())  # warm-up
        alone = await observe_light_tenant(client, asyncio.sleep(phase_s))
        print(f"alone: {alone.summary()}")
        if alone.failures:
            raise RuntimeError(f"a request failed on an idle cluster: {alone.failures[0]}")
        met = True
        for kind in kinds:
            requests, heavy = [KINDS[kind]() for _ in range(NUM_VARIANTS)], Observed()
            light = await observe_light_tenant(client, send_repeatedly(requests, heavy))
            print(f"{kind} ({len(requests[0].content):,} bytes, {heavy.num_completed} completed): {light.summary()}")
            met &= judge(kind, alone, light, heavy)
    return met


def judge(kind: str, alone: Observed, light: Observed, heavy: Observed) -> bool:
    """A large request that is refused proves nothing, so that misses the bar too."""
    for name, observed in (("light", light), ("heavy", heavy)):
        if observed.failures:
            print(f"{kind}: {len(observed.failures)} requests of the {name} tenant failed: {observed.failures[0]}")
    served = stats.bars({f"{kind}, no request failed": not light.failures and not heavy.failures})
    return stats.at_most(f"{kind}, p99 gap / alone", light.p99_gap_s / alone.p99_gap_s, MAX_GAP_RATIO) and served


def measure(checkout: Path, kinds: Sequence[str], phase_s: float) -> bool:
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as keys:
        print(f"{LIGHT_KEY}: light\n{HEAVY_KEY}: heavy", file=keys, flush=True)
        with paceline_up(checkout, (f"--model={MODEL}", f"--set=router.api_keys_file={keys.name}")) as cluster:
            return asyncio.run(measure_kinds(cluster, kinds, phase_s))
