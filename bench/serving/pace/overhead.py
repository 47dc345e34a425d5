"""The case that shows where a round's time goes on the demo model, and what serving adds to a step."""

import asyncio
from argparse import Namespace
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from operator import add

import httpx
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient, Generation, Speculation

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, NO_PREFIX_CACHING, mixed
from bench.lib.progress import Step, progress, track
from bench.lib.replay import Replay, replay
from bench.lib.usage import Usage, processes, usages

SERVED = {
    "plain": Speculation(mode="off"),
    "ngram": Speculation(mode="fixed", max_draft_tokens=6, drafter="ngram"),
    "dspark": Speculation(mode="fixed", max_draft_tokens=5, drafter="dspark"),
}
STANDALONE = "standalone"  # the steps of the plain request, replayed without a cluster
THREADS = 2
KV_TOKENS = 4096
NUM_PROMPTS = 20
OUTPUT_TOKENS = 64
QUICK_TOKENS = 32
CONCURRENCY = 16
NUM_CONCURRENT_REQUESTS = 40
SESSIONS_PER_MESSAGE_BAR = 8
SERVED_STEP_BAR = 1.25


@dataclass(slots=True)
class Timing:
    """One prompt decoded by one method."""

    seconds: float
    num_rounds: int
    generation: Generation | None = None  # only for served methods
    usage: Mapping[str, Usage] = field(default_factory=dict)  # by process name

    @property
    def served(self) -> Generation:
        assert self.generation is not None
        return self.generation


Results = Sequence[Mapping[str, Timing]]  # for each prompt, the timing of each method


async def generate(client: AsyncClient, text: str, speculation: Speculation, max_tokens: int) -> Timing:
    loop = asyncio.get_running_loop()
    started = loop.time()
    generation = await client.generate(
        messages=[{"role": "user", "content": text}], temperature=0.0, max_tokens=max_tokens, speculation=speculation
    )
    return Timing(loop.time() - started, generation.speculation.rounds, generation)


async def time_methods(
    cluster: LocalCluster,
    client: AsyncClient,
    standalone: Callable[[Generation], Awaitable[Replay]],
    text: str,
    max_tokens: int,
) -> dict[str, Timing]:
    """Decode one prompt with every method, and replay the plain request's steps on the standalone engine."""
    timings = {}
    for name, speculation in SERVED.items():
        pids = processes(cluster)
        before = usages(pids)
        timings[name] = await generate(client, text, speculation, max_tokens)
        timings[name].usage = {process: after - before[process] for process, after in usages(pids).items()}
    plain = timings["plain"].served
    steps = await standalone(plain)
    timings[STANDALONE] = Timing(steps.seconds, plain.speculation.rounds, usage={"engine": steps.usage})
    return timings


def print_round_times(results: Results) -> None:
    for name in SERVED:
        summaries = [result[name].served.speculation for result in results]
        num_rounds = max(1, sum(summary.rounds for summary in summaries))
        total_ms = 1e3 * sum(result[name].seconds for result in results) / num_rounds
        mean_ms = {
            part: sum(getattr(summary, f"{part}_us") for summary in summaries) / 1e3 / num_rounds
            for part in ("router", "network", "draft_wait", "verify_wait")
        }
        print(
            f"per round, {name:6}: {total_ms:.1f} ms; router {mean_ms['router']:.2f} ms "
            f"({mean_ms['router'] / total_ms:.1%}), network {mean_ms['network']:.2f} ms, "
            f"draft wait {mean_ms['draft_wait']:.1f} ms, verify wait {mean_ms['verify_wait']:.1f} ms"
        )


def print_cpu_usage(results: Results) -> None:
    for name in (*SERVED, STANDALONE):
        timings = [result[name] for result in results]
        num_steps = sum(timing.num_rounds for timing in timings)
        for process in timings[0].usage:
            spent = reduce(add, (timing.usage[process] for timing in timings))
            print(f"per step, {name:12} {process:13} {spent.describe(num_steps)}")


def check_served_step(results: Results) -> bool:
    """Compare the time of a plain decoding step in the verifier with that on the standalone engine."""
    standalone_s = [result[STANDALONE].seconds / result[STANDALONE].num_rounds for result in results]
    end_to_end_s = [result["plain"].seconds / result["plain"].num_rounds for result in results]
    summaries = [result["plain"].served.speculation for result in results]
    served_s = [(summary.verify_wait_us - summary.network_us) / 1e6 / summary.rounds for summary in summaries]
    print(
        f"a plain step takes {stats.millis(standalone_s)} ms on the standalone engine, "
        f"and {stats.ratio(end_to_end_s, standalone_s)} times that at the client"
    )
    return stats.goal_at_most(
        "served step time relative to standalone", stats.ratio(served_s, standalone_s), SERVED_STEP_BAR
    )


def link_counters(status: object) -> Iterator[dict[str, float]]:
    """Find the message counters of every worker connection in the router's status."""
    if isinstance(status, dict):
        if "messages_sent" in status:
            yield status
        for value in status.values():
            yield from link_counters(value)
    elif isinstance(status, list):
        for value in status:
            yield from link_counters(value)


async def read_totals(cluster: LocalCluster) -> dict[str, float]:
    """Return the router's committed tokens, and its worker messages and the sessions in them in both directions."""
    async with httpx.AsyncClient(base_url=cluster.http_url, timeout=10, trust_env=False) as http:
        status = (await http.get("/internal/status")).json()
    links = list(link_counters(status))
    totals = {
        name: sum(link[f"{name}_sent"] + link[f"{name}_received"] for link in links)
        for name in ("messages", "sessions")
    }
    return totals | {"tokens": status["stats"]["rounds"]["committed_tokens"]}


async def check_batching(cluster: LocalCluster, client: AsyncClient, texts: Sequence[str], max_tokens: int) -> bool:
    """Measure sessions per message, up to the moment when concurrency first drops below ``CONCURRENCY``."""
    waiting = deque(texts)
    loop = asyncio.get_running_loop()
    ended = None
    after: dict[str, float] = {}

    async def send_requests(done: Step) -> None:
        nonlocal ended
        while waiting:
            await generate(client, waiting.popleft(), SERVED["ngram"], max_tokens)
            done()
        if ended is None:
            ended = loop.time()
            after.update(await read_totals(cluster))

    before = await read_totals(cluster)
    started = loop.time()
    with progress("concurrent requests", len(texts)) as done:
        await asyncio.gather(*(send_requests(done) for _ in range(CONCURRENCY)))
    assert ended is not None
    messages, sessions, tokens = (after[name] - before[name] for name in ("messages", "sessions", "tokens"))
    print(
        f"{CONCURRENCY} concurrent sessions, ngram, {len(texts)} requests: {tokens / (ended - started):.0f} tokens/s, "
        f"{messages / tokens:.3f} messages per committed token"
    )
    return stats.at_least("sessions per message", sessions / messages, SESSIONS_PER_MESSAGE_BAR)


async def measure(arguments: Namespace) -> bool:
    max_tokens = QUICK_TOKENS if arguments.quick else OUTPUT_TOKENS
    texts = mixed(stats.MIN_REPEATS if arguments.quick else NUM_PROMPTS)
    spec = ClusterSpec(threads=THREADS, settings=(LONG_DRAFT_DEADLINE, NO_PREFIX_CACHING))
    thread = ComputeThread("bench")
    loaded = await thread.run(partial(load_engine, EngineSpec(spec.model, threads=THREADS, kv_tokens=KV_TOKENS)))

    async def standalone(plain: Generation) -> Replay:
        return await thread.run(partial(replay, loaded.engine, plain.started.prompt_token_ids, plain.token_ids))

    async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
        time_prompt = partial(time_methods, cluster, client, standalone)
        await time_prompt("Hello!", QUICK_TOKENS)  # warm-up
        results = [await time_prompt(text, max_tokens) for text in track(texts, "prompts")]
        print_round_times(results)
        print_cpu_usage(results)
        met = check_served_step(results)
        return await check_batching(cluster, client, mixed(NUM_CONCURRENT_REQUESTS), max_tokens) and met
