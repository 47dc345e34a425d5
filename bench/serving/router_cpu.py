"""Router CPU time per streamed token, for text and chat completions and for gRPC, with and without tenant limits.

The cluster has default settings and a fake target. One API key has no limits; the other has a rate limit and a budget
that it never reaches. With --against, both checkouts run side by side and take turns, in alternating order.

Bar: the CPU time per token is at most 1.03 times the other checkout's.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import ExitStack

import httpx
from paceline_client import AsyncClient

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.checkout import BASELINE, THIS, RunningCluster, add_against_option, checkouts_to_compare, paceline_up
from bench.lib.progress import track
from bench.lib.report import benchmark_run

MODEL = "fake:step_ms=1,eos=0"
KEYS = {"no limits": "pk-without-limits", "limits": "pk-with-limits"}
KEYS_FILE = """
pk-without-limits: {tenant: bench-free}
pk-with-limits: {tenant: bench-limited, tokens_per_minute: 1000000000, tokens_per_day: 1000000000000}
"""
NUM_STREAMS = 64
OUTPUT_TOKENS = 128
TIMEOUT_S = 120.0
MAX_CPU_RATIO = 1.03

Load = Callable[[RunningCluster, str, range], Coroutine[None, None, None]]  # takes an API key and the seeds


async def stream_completions(cluster: RunningCluster, key: str, seeds: range) -> None:
    await _stream_http(cluster, key, "/v1/completions", ({"prompt": f"{seed} ", "seed": seed} for seed in seeds))


async def stream_chat(cluster: RunningCluster, key: str, seeds: range) -> None:
    bodies = ({"messages": [{"role": "user", "content": f"{seed} "}], "seed": seed} for seed in seeds)
    await _stream_http(cluster, key, "/v1/chat/completions", bodies)


async def _stream_http(cluster: RunningCluster, key: str, path: str, bodies: Iterable[dict[str, object]]) -> None:
    headers = {"authorization": f"Bearer {key}"}
    options = {"max_tokens": OUTPUT_TOKENS, "stream": True}
    async with httpx.AsyncClient(
        base_url=cluster.addresses["http"], headers=headers, timeout=TIMEOUT_S, trust_env=False
    ) as client:
        for response in await asyncio.gather(*(client.post(path, json=body | options) for body in bodies)):
            if not response.text.endswith("[DONE]\n\n"):
                raise RuntimeError(f"a request failed: {response.text[-300:]}")


async def stream_grpc(cluster: RunningCluster, key: str, seeds: range) -> None:
    async with AsyncClient(cluster.addresses["grpc"], api_key=key) as client:

        async def generate(seed: int) -> None:
            async with client.stream(f"{seed} ", seed=seed, max_tokens=OUTPUT_TOKENS) as stream:
                await stream.result()

        await asyncio.gather(*map(generate, seeds))


def cpu_us_per_token(cluster: RunningCluster, load: Load, key: str, sample: int) -> float:
    router = cluster.router_replica()
    before_s = sum(router.cpu_times()[:2])
    asyncio.run(load(cluster, key, range(sample * NUM_STREAMS, (sample + 1) * NUM_STREAMS)))
    return 1e6 * float(sum(router.cpu_times()[:2]) - before_s) / (NUM_STREAMS * OUTPUT_TOKENS)


def compare(label: str, clusters: Mapping[str, RunningCluster], load: Load, key: str, samples: range) -> bool:
    """The first sample warms up."""
    cpu_us: dict[str, list[float]] = {name: [] for name in clusters}
    for sample in track(samples, label):
        for name in sorted(clusters, reverse=bool(sample % 2)):
            cpu_us[name].append(cpu_us_per_token(clusters[name], load, key, sample))
    for name, values in cpu_us.items():
        print(f"{label}, {name}: {stats.spread(values[1:])} µs per token")
    if BASELINE not in clusters:
        return True
    return stats.at_most(
        f"{label}, this / baseline", stats.ratio(cpu_us[THIS][1:], cpu_us[BASELINE][1:]), MAX_CPU_RATIO
    )


def main() -> int:
    options = base_parser(__doc__)
    add_against_option(options)
    options.add_argument(
        "--repeats", type=int, default=SampleSize(12, quick=stats.MIN_REPEATS), help="samples (default: %(default)s)"
    )
    with benchmark_run(options) as arguments, ExitStack() as stack:
        if arguments.repeats < (minimum := stats.MIN_REPEATS if arguments.against else 1):
            options.error(f"--repeats: expected at least {minimum}, got {arguments.repeats}")
        keys = stack.enter_context(tempfile.NamedTemporaryFile("w", suffix=".yaml"))
        print(KEYS_FILE, file=keys, flush=True)
        up_options = (f"--model={MODEL}", f"--set=router.api_keys_file={keys.name}")
        checkouts = checkouts_to_compare(arguments.against)
        clusters = {name: stack.enter_context(paceline_up(folder, up_options)) for name, folder in checkouts.items()}
        met, samples = True, range(0)
        for api, load in (("HTTP", stream_completions), ("HTTP chat", stream_chat), ("gRPC", stream_grpc)):
            for limits, key in KEYS.items():
                samples = range(samples.stop, samples.stop + 1 + arguments.repeats)  # a repeated one would be drafted
                met &= compare(f"{api}, {limits}", clusters, load, key, samples)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
