"""Measures what storing responses costs a router with default settings, in about ten minutes.

The model is fake and takes no time, so the router is the bottleneck. Batches of 64 streams run with and without
`store`, in turns. Then 100,000 responses of up to 16 KB are stored, which is several times what the store holds.

Before that, a router with its state in memory and one with `state_redis`, over TCP on this machine, take turns at
single streams. The figures are the medians of the differences between their times.
"""

import asyncio
import base64
import json
import random
import sys
import tempfile
import time
import uuid
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
from paceline.common.config.router import ResponseStoreConfig
from paceline.common.redis_client.local_server import STATE_OPTIONS, LocalRedisServer
from paceline.local.state_server import MAX_BYTES

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.checkout import RunningCluster, paceline_up
from bench.lib.machine import ROOT
from bench.lib.ports import free_endpoints
from bench.lib.report import benchmark_run

NUM_STREAMS = 64
NUM_PAIRS = 40
NUM_STORED = 100_000
NUM_WARM_UP = 10_000  # fills the router's other tables
STREAM = {"input": "Tell me a story. " * 50, "stream": True, "max_output_tokens": 256, "ignore_eos": True}
NUM_SINGLE_PAIRS = 300
MAX_ADDED_MS = 2
SINGLE = {"input": "Tell me a story.", "stream": True, "max_output_tokens": 16, "ignore_eos": True, "temperature": 0}
PLAIN_KEY, LIMITED_KEY = "key-of-plain", "key-of-limited"
LIMITS = {"requests_per_minute": 10**6, "tokens_per_minute": 10**9, "tokens_per_month": 10**12}


class _Case(NamedTuple):
    api_key: str = PLAIN_KEY
    num_turns: int = 0  # that it follows
    is_idempotent: bool = False


CASES = {
    "a stored response": _Case(),
    "a follow-up to 10 turns": _Case(num_turns=10),
    "a follow-up to 100 turns": _Case(num_turns=100),
    "a response with an idempotency key": _Case(is_idempotent=True),
    "a response with a rate limit and a budget": _Case(LIMITED_KEY),
}


async def _single(http: aiohttp.ClientSession, case: _Case, previous_id: str | None) -> tuple[float, str]:
    """Return the milliseconds until the first token, and the response's id."""
    headers = {"x-api-key": case.api_key} | ({"idempotency-key": uuid.uuid4().hex} if case.is_idempotent else {})
    body = SINGLE | {"previous_response_id": previous_id}
    started = time.perf_counter()
    async with http.post("/v1/responses", json=body, headers=headers, raise_for_status=True) as response:
        await response.content.readuntil(b"event: response.output_text.delta")
        elapsed_ms = 1e3 * (time.perf_counter() - started)
        await response.content.read()
        return elapsed_ms, f"resp_{response.headers['x-request-id']}"


async def _converse(http: aiohttp.ClientSession, case: _Case) -> str | None:
    previous_id = None
    for _ in range(case.num_turns):
        _, previous_id = await _single(http, case, previous_id)
    return previous_id


async def _added_ms(alone: aiohttp.ClientSession, shared: aiohttp.ClientSession, case: _Case) -> list[float]:
    previous_ids = {http: await _converse(http, case) for http in (alone, shared)}
    differences = []
    for turn in range(NUM_SINGLE_PAIRS):
        sides = stats.alternating(turn, previous_ids)
        times = {http: (await _single(http, case, previous_ids[http]))[0] for http in sides}
        differences.append(times[shared] - times[alone])
    return differences


async def _first_token(folder: Path) -> bool:
    keys = folder / "keys.yaml"
    keys.write_text(json.dumps({PLAIN_KEY: "plain", LIMITED_KEY: {"tenant": "limited", **LIMITS}}))
    ((host, port),) = free_endpoints(1)
    options = (*STATE_OPTIONS, "--bind", host, "--port", str(port))
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(await LocalRedisServer.start(max_bytes=MAX_BYTES, options=options))
        sessions = []
        for name, settings in (("alone", []), ("shared", [f"router.state_redis=redis://{host}:{port}"])):
            settings += [f"router.api_keys_file={keys}", f"router.budget_state_folder={folder / name}"]
            words = ["fake:", *(f"--set={setting}" for setting in settings)]
            cluster = stack.enter_context(paceline_up(ROOT, words, subcommand="serve"))
            sessions.append(await stack.enter_async_context(aiohttp.ClientSession(cluster.addresses["http"])))
        alone, shared = sessions
        added = {name: stats.median(await _added_ms(alone, shared, case)) for name, case in CASES.items()}
    met = [stats.goal_at_most(f"ms added to the first token of {name}", ms, MAX_ADDED_MS) for name, ms in added.items()]
    return all(met)


async def _post(http: aiohttp.ClientSession, body: dict[str, Any]) -> None:
    async with http.post("/v1/responses", json=body, raise_for_status=True) as response:
        if b'"store":true' not in await response.read() and body["store"]:
            raise RuntimeError("a response was not stored")


async def _speed(http: aiohttp.ClientSession) -> bool:
    seconds: dict[str, list[float]] = {"with": [], "without": []}
    for turn in range(NUM_PAIRS):
        for side in stats.alternating(turn, tuple(seconds)):
            started = time.perf_counter()
            await asyncio.gather(*(_post(http, STREAM | {"store": side == "with"}) for _ in range(NUM_STREAMS)))
            seconds[side].append(time.perf_counter() - started)
    return stats.goal_at_least(
        "speed of 64 streams, against none stored", stats.ratio(seconds["without"], seconds["with"]), 0.97
    )


async def _fill(http: aiohttp.ClientSession, count: int, *, store: bool) -> None:
    rng = random.Random(0)  # noqa: S311
    sizes = (rng.randrange(1 << rng.randrange(8, 15)) for _ in range(count))

    async def send() -> None:
        for size in sizes:  # the metadata is stored like a prompt, but needs no prefill
            metadata = {"a": base64.b64encode(rng.randbytes(size * 3 // 4)).decode()}  # hardly compressible
            await _post(http, {"input": "Hi", "max_output_tokens": 1, "metadata": metadata, "store": store})

    await asyncio.gather(*(send() for _ in range(NUM_STREAMS)))


async def _measure(cluster: RunningCluster) -> bool:
    async with aiohttp.ClientSession(cluster.addresses["http"]) as http:
        router = cluster.router_replica()
        await _fill(http, NUM_WARM_UP, store=False)
        before = router.memory_info().rss
        is_fast = await _speed(http)
        await _fill(http, NUM_STORED, store=True)
        share = (router.memory_info().rss - before) / ResponseStoreConfig().memory_bytes
    return stats.at_most("growth of the router's memory, as a share of the store's limit", share, 1) and is_fast


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments, tempfile.TemporaryDirectory() as folder:
        met = asyncio.run(_first_token(Path(folder)))
        with paceline_up(ROOT, ["fake:"], subcommand="serve") as cluster:
            met &= asyncio.run(_measure(cluster))
    return int(arguments.check and not met)


if __name__ == "__main__":
    sys.exit(main())
