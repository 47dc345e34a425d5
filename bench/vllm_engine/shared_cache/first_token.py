"""Times whole requests for one token, of four prompts that take turns. Each tier is used alone, and holds all four.

In each round, two are sent while 64 streams decode, and two once the engine is idle. The engine has room for the
streams and one prompt, so it has evicted every prompt by its next turn. The streams are all alike, so that they take
no room in the tiers. A cluster without tiers gets the same rounds.

Then one slow prefill makes the verifier load from its store whatever that costs, and ``peers`` read as many bytes
from the same Redis, over TCP, or from the same file system. Paceline reads a disk with direct I/O, so its folder is in
the page cache only on tmpfs.
"""

import asyncio
import random
import tempfile
from argparse import Namespace
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median

from paceline.common.redis_client.local_server import LocalRedisServer

from bench.lib import stats
from bench.lib.ports import free_port
from bench.vllm_engine import servers
from bench.vllm_engine.pace import PAGE, Server
from bench.vllm_engine.servers import FirstToken
from bench.vllm_engine.shared_cache import peers
from bench.vllm_engine.shared_cache.clusters import NO_TIERS, NUM_STREAMS, Clusters, together
from bench.vllm_engine.timed_device import TOKENS, StepTimes

TIERS = ("memory", "redis", "tmpfs", "disk")
PROMPT_TOKENS = 4096
NUM_BUSY = 2  # prompts of a round
STREAM_PROMPT = TOKENS[:16]
STREAM_TOKENS = 256
KV_TOKENS = NUM_STREAMS * (STREAM_TOKENS + 2 * PAGE) + PROMPT_TOKENS + 2 * PAGE
TIER_TOKENS = 7 * PROMPT_TOKENS  # for the slow prompt too, and a peer's
MAX_HIT_RATIO = 0.4
MAX_SLOWDOWN = 1.05
MIN_SHARES = {peers.LOOP: 0.7, peers.PEER: 1.0}
_RANDOM = random.Random(0)  # noqa: S311
SLOW_PROMPT, *PROMPTS = (_RANDOM.choices(TOKENS, k=PROMPT_TOKENS - (0 if index else PAGE)) for index in range(5))


async def run_round(server: Server, num_busy: int) -> list[FirstToken]:
    started = len(server.panel.prefills)
    async with asyncio.TaskGroup() as group, asyncio.timeout(servers.TIMEOUT_S):
        prompts = [STREAM_PROMPT] * NUM_STREAMS
        options = {"max_tokens": STREAM_TOKENS, "speculation": {"drafter": "head", "continuations": False}}
        group.create_task(servers.take_sample(server.url, prompts, stream=True, **options))
        while len(server.panel.prefills) < started + NUM_STREAMS:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        timings = [await servers.time_first_token(server.url, prompt) for prompt in PROMPTS[:num_busy]]
    await asyncio.sleep(0.1)  # for the streams' sessions to end
    return timings + [await servers.time_first_token(server.url, prompt) for prompt in PROMPTS[num_busy:]]


def describe(label: str, timings: Sequence[FirstToken]) -> list[float]:
    seconds = [timing.seconds for timing in timings]
    share = sum(timing.cached_tokens for timing in timings) / (len(timings) * PROMPT_TOKENS)
    print(f"first token, {label}: ms {stats.millis(seconds)}; {share:.0%} of the prompts were cached")
    return seconds


async def with_defaults(tier: str, server: Server, without: Server, num_rounds: int) -> bool:
    for _ in range(2):  # which store the prompts, and let the verifier measure its store
        await run_round(server, NUM_BUSY)
        await asyncio.sleep(2.0)
    sides = {tier: server, f"no tier, beside {tier}": without}
    rounds: dict[str, list[list[FirstToken]]] = {name: [] for name in sides}
    for turn in range(num_rounds):
        for name in stats.alternating(turn, sides):
            rounds[name].append(await run_round(sides[name], NUM_BUSY))
    met = True
    for load, part in (("busy", slice(NUM_BUSY)), ("idle", slice(NUM_BUSY, None))):
        seconds = [describe(f"{name}, {load}", [one for row in rounds[name] for one in row[part]]) for name in sides]
        met &= stats.goal_at_most(f"first token, {tier}, {load}, against no tier", stats.ratio(*seconds), MAX_SLOWDOWN)
    if tier == "memory":
        met &= stats.goal_at_most(
            "first token, a hit in memory against computing", stats.ratio(*seconds), MAX_HIT_RATIO
        )
    return met


async def with_loading_forced(tier: str, server: Server, readers: peers.Readers, arguments: Namespace) -> bool:
    server.panel.step_times = StepTimes.SLOW
    await servers.time_first_token(server.url, SLOW_PROMPT)
    server.panel.step_times = StepTimes.H100
    await asyncio.sleep(2.0)  # for its writes
    await run_round(server, 0)
    timings: list[FirstToken] = []
    seconds: dict[str, list[list[float]]] = {name: [[] for _ in reads] for name, reads in readers.items()}
    for _ in range(arguments.rounds):
        timings += await run_round(server, 0)
        for name, reads in readers.items():
            for read, own in zip(reads, seconds[name], strict=True):
                own.append(await asyncio.to_thread(stats.timed, read))
    describe(f"{tier}, forced", timings)
    token_gb = arguments.kv_kib * 1024 / 1e9
    ours = [token_gb * timing.cached_tokens / timing.seconds for timing in timings]
    print(f"loading, {tier}, Paceline: GB/s {stats.spread(ours)}")
    met = True
    for name, configurations in seconds.items():
        theirs = [token_gb * PROMPT_TOKENS / one for one in min(configurations, key=median)]
        print(f"loading, {tier}, {name}: GB/s {stats.spread(theirs)}")
        [bar] = (share for peer, share in MIN_SHARES.items() if name.startswith(peer))
        met &= stats.goal_at_least(f"loading, {tier}, against {name}", median(ours) / median(theirs), bar)
    return met


@asynccontextmanager
async def serving(
    tier: str, clusters: Clusters, kv_kib: int, folder: Path
) -> AsyncIterator[tuple[Server, peers.Readers]]:
    tier_bytes = TIER_TOKENS * kv_kib << 10
    async with AsyncExitStack() as stack:
        settings, readers = [f"verifier.cache.memory_bytes={tier_bytes}"], {}
        blocks = peers.Blocks(PROMPT_TOKENS // PAGE, PAGE * kv_kib << 10)
        if tier == "redis":
            options = ("--bind", "127.0.0.1", "--port", str(port := free_port()))
            await stack.enter_async_context(await LocalRedisServer.start(max_bytes=2 * tier_bytes, options=options))
            settings = [clusters.small_memory, f"cache.redis=redis://127.0.0.1:{port}"]
            readers = stack.enter_context(blocks.in_redis(port))
        elif tier != "memory":
            root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=folder if tier == "disk" else "/dev/shm")))  # noqa: S108
            settings = [clusters.small_memory, f"cache.folder={root / 'ours'}", f"cache.folder_bytes={2 * tier_bytes}"]
            readers = stack.enter_context(blocks.in_folder(root / "peers", is_disk=tier == "disk"))
        yield await stack.enter_async_context(clusters.start(tier, settings, StepTimes.H100)), readers


async def measure(arguments: Namespace, folder: Path) -> bool:
    print(f"first token: prompts of {PROMPT_TOKENS} tokens, of {arguments.kv_kib} KiB each", flush=True)
    clusters = Clusters(arguments, folder, arguments.kv_kib, KV_TOKENS)
    met = True
    async with AsyncExitStack() as stack:
        baseline = asyncio.create_task(stack.enter_async_context(clusters.start("none", [NO_TIERS], StepTimes.H100)))
        stack.callback(baseline.cancel)
        for tiers in (arguments.tiers[:1], arguments.tiers[1:3], arguments.tiers[3:]):  # two start at a time
            async with together(*(serving(tier, clusters, arguments.kv_kib, folder) for tier in tiers)) as running:
                for tier, (server, readers) in zip(tiers, running, strict=True):
                    await run_round(without := await baseline, NUM_BUSY)
                    met &= await with_defaults(tier, server, without, arguments.rounds)
                    if readers:
                        met &= await with_loading_forced(tier, server, readers, arguments)
    return met
