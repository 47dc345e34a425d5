"""The shared cache on simulated GPUs with a head: what it saves agents, and what it costs the other streams.

The servers are those of `vllm_pace`, with a real Redis on the same cores. The memory tier holds 1,024 tokens, since
the default one is as small beside an H100's cache. See `timed_executor` for the cost of a copy.

Agents: conversations take turns on two verifiers, each of whose caches holds a tenth of them. The device counts the
tokens that it prefills. Two `vllm serve` get the same requests, each conversation always the same server; vLLM's own
offloading cannot run without a GPU. An unlimited cache prefills only the pages that no earlier prompt had.

Decoding: 64 streams run while, every second, one prompt is stored and another is loaded. A cluster without tiers gets
the same requests. Every step takes 8 ms, so its prefills cost it no time on the device. Only the first size of
KV entries is timed.

Bars: at most 1.2 times the prefill of an unlimited cache, and at least 0.95 of the throughput without tiers.
"""

import asyncio
import json
import random
import sys
import tempfile
import time
from argparse import Namespace
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import zip_longest
from pathlib import Path

from paceline.engine.kv_cache.prefix import hash_pages
from paceline.local.cluster import ClusterSpec, LocalCluster
from tokenizers import Tokenizer

from bench.lib import stats, transcripts
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from bench.vllm_engine import pace, servers
from bench.vllm_engine.pace import Server
from bench.vllm_engine.timed_device import PANEL_KEY, TOKENS, Panel, StepTimes

PARTS = ("agents", "decoding")
PAGE = 32
KIB_PER_HEAD = 2  # and token: float32 keys and values of 128 numbers, in the model's layer and in the head's
MAX_PROMPT_TOKENS = 16000
MAX_TURNS = 12
ANSWER_TOKENS = 32
NUM_AGENTS = 4  # with a request at the same time
MAX_PREFILL_RATIO = 1.2
NUM_STREAMS = 64
STREAM_KV_TOKENS = 65536  # room for the streams and a few other prompts
MOVED_TOKENS = 4096  # stored every second, and as many loaded
MIN_SHARE = 0.95
REDIS = ("cache.redis=own", "cache.redis_bytes=12000000000")
NO_TIERS = ("verifier.cache.memory_bytes=0",)

Prompt = list[int]


class Setup:
    """Starts servers of one model and head."""

    def __init__(self, arguments: Namespace, kv_kib: int, folder: Path, logs: Path) -> None:
        self.kv_kib = kv_kib
        self.name = f"{kv_kib} KiB per token"
        self.tiers = (*REDIS, f"verifier.cache.memory_bytes={kv_kib << 20}")
        self.model = folder / "model"
        shape = {"num_attention_heads": kv_kib // KIB_PER_HEAD, "head_dim": 128, "max_position_embeddings": 32768}
        pace.save_model(self.model, None, **shape)
        self._args = (*arguments.vllm_arg, *pace.VLLM_ARGS, *pace.save_head(folder / "head", self.model))
        self._settings = (f"verifier.engine.model_id={servers.MODEL_NAME}", *arguments.set)
        self._logs = logs

    @asynccontextmanager
    async def paceline(
        self, name: str, kv_tokens: int, settings: Sequence[str], step_times: StepTimes, *, verifiers: int = 1
    ) -> AsyncIterator[Server]:
        panel = Panel.create(self._logs / f"{name}.panel", step_times)
        spec = ClusterSpec(
            model=str(self.model),
            engine="vllm",
            verifiers=verifiers,
            engine_args=self._vllm_args(panel, kv_tokens),
            settings=(*settings, *self._settings),
            log_dir=self._logs / name,
        )
        async with LocalCluster(spec) as cluster:
            yield Server(cluster.http_url, panel)

    @asynccontextmanager
    async def vllm(self, name: str, kv_tokens: int) -> AsyncIterator[Server]:
        panel = Panel.create(self._logs / f"{name}.panel", StepTimes.H100)
        async with servers.vllm_serve(self.model, self._vllm_args(panel, kv_tokens), self._logs / f"{name}.log") as url:
            yield Server(url, panel)

    def _vllm_args(self, panel: Panel, kv_tokens: int) -> tuple[str, ...]:
        return (
            *self._args,
            f"--max-model-len={min(kv_tokens - 2 * PAGE, MAX_PROMPT_TOKENS + 2 * ANSWER_TOKENS)}",
            f"--num-gpu-blocks-override={kv_tokens // PAGE}",
            f"--additional-config={json.dumps({PANEL_KEY: str(panel.path)})}",
        )


def read_conversations(folder: Path, tokenizer: Tokenizer, per_file: int) -> list[list[Prompt]]:
    """Return the first prompts of each file's first conversations."""
    conversations = []
    for found in transcripts.read_sets(folder).values():
        for messages in found[:per_file]:
            tokens: list[int] = []
            prompts: list[Prompt] = []
            for message in messages:
                tokens += tokenizer.encode(f"<|im_start|>{message['role']}\n").ids
                if len(tokens) > MAX_PROMPT_TOKENS or len(prompts) == MAX_TURNS:
                    break
                if message["role"] == "assistant":
                    prompts.append(list(tokens))
                tokens += tokenizer.encode(f"{message['content']}<|im_end|>\n").ids
            conversations.append(prompts)
    return [prompts for prompts in conversations if prompts]


def unlimited_prefill(prompts: Sequence[Prompt]) -> int:
    seen: set[bytes] = set()
    total = 0
    for prompt in prompts:
        hashes = list(hash_pages(b"", prompt[:-1], page=PAGE))
        total += len(prompt) - PAGE * sum(page in seen for page in hashes)
        seen.update(hashes)
    return total


async def replay(name: str, running: Sequence[Server], conversations: Sequence[Sequence[Prompt]]) -> int:
    """Return the tokens that were prefilled. A conversation's next turn queues behind all the others."""
    waiting = deque((running[index % len(running)].url, deque(prompts)) for index, prompts in enumerate(conversations))

    async def run_agent() -> None:
        while waiting:
            url, prompts = waiting.popleft()
            await servers.take_sample(url, [prompts.popleft()], max_tokens=ANSWER_TOKENS)
            if prompts:
                waiting.append((url, prompts))

    before = sum(server.panel.prefilled_tokens for server in running)
    started_s = time.perf_counter()
    await asyncio.gather(*(run_agent() for _ in range(NUM_AGENTS)))
    num_tokens = sum(server.panel.prefilled_tokens for server in running) - before
    assert num_tokens, "the device has counted nothing"
    print(f"agents, {name}: {num_tokens} tokens prefilled, in {time.perf_counter() - started_s:.0f} s", flush=True)
    return num_tokens


async def measure_agents(setup: Setup, arguments: Namespace) -> bool:
    tokenizer = Tokenizer.from_file(str(setup.model / "tokenizer.json"))
    conversations = read_conversations(arguments.transcripts, tokenizer, arguments.conversations)
    if not conversations:
        raise SystemExit(f"{arguments.transcripts}: expected .jsonl.gz files with a conversation on each line")
    prompts = [prompt for turn in zip_longest(*conversations) for prompt in turn if prompt is not None]
    total = sum(len(prompts[-1]) for prompts in conversations)
    kv_tokens = max(total // 10, max(map(len, prompts)) + 4 * ANSWER_TOKENS + 2 * PAGE)
    needed = unlimited_prefill(prompts)
    print(f"agents: {len(conversations)} conversations of {total} tokens; each engine holds {kv_tokens}")
    print(f"agents: {len(prompts)} prompts of {sum(map(len, prompts))} tokens; an unlimited cache prefills {needed}")
    async with setup.paceline("agents", kv_tokens, setup.tiers, StepTimes.H100, verifiers=2) as server:
        ours = await replay(pace.PACELINE, [server], conversations)
    met = stats.goal_at_most(
        f"agents, {setup.name}, prefill against an unlimited cache", ours / needed, MAX_PREFILL_RATIO
    )
    if setup.kv_kib == arguments.kv_kib[0]:  # without tiers, the size does not matter
        async with AsyncExitStack() as stack:
            starts = (stack.enter_async_context(setup.vllm(f"vllm-{index}", kv_tokens)) for index in range(2))
            plain = await asyncio.gather(*starts)
            theirs = await replay(pace.PLAIN, plain, conversations)
        print(f"agents, the same for {pace.PLAIN}: {theirs / needed:.3g}")
    return met


class Traffic:
    """Has one cluster store new prompts, and load old ones that its engine has evicted."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.num_repeated = 0  # tokens of old prompts
        self.num_cached = 0  # of those
        self._random = random.Random(0)  # noqa: S311
        self._old: deque[Prompt] = deque()

    async def store(self) -> None:
        self._old.append(prompt := self._new_prompt(MOVED_TOKENS))
        for _ in range(2):  # the default policy stores only what tends to be used again
            await self._count_cached(prompt)

    async def tokens_per_s(self, max_tokens: int) -> float:
        prompts = [self._new_prompt(pace.PROMPT_TOKENS) for _ in range(NUM_STREAMS)]
        sampling = asyncio.create_task(
            servers.take_sample(self.server.url, prompts, stream=True, max_tokens=max_tokens)
        )
        async with asyncio.TaskGroup() as group:
            while not sampling.done():
                group.create_task(self.store())
                group.create_task(self._load())
                await asyncio.wait([sampling], timeout=1.0)
        return sampling.result().tokens_per_s

    async def _load(self) -> None:
        num_cached = await self._count_cached(self._old.popleft())
        self.num_cached += num_cached
        self.num_repeated += MOVED_TOKENS

    async def _count_cached(self, prompt: Prompt) -> int:
        usage = await servers.usage_of(self.server.url, prompt, max_tokens=1)
        return int(usage["prompt_tokens_details"]["cached_tokens"])

    def _new_prompt(self, length: int) -> Prompt:
        return self._random.choices(TOKENS, k=length)


async def measure_decoding(setup: Setup, arguments: Namespace) -> bool:
    async with (
        setup.paceline("tiers", STREAM_KV_TOKENS, setup.tiers, StepTimes.FIXED) as with_tiers,
        setup.paceline("no-tiers", STREAM_KV_TOKENS, NO_TIERS, StepTimes.FIXED) as without,
    ):
        sides = {"with tiers": Traffic(with_tiers), "without tiers": Traffic(without)}
        for side in sides.values():
            for _ in range(STREAM_KV_TOKENS // MOVED_TOKENS + 2):
                await side.store()
                await asyncio.sleep(0.2)
            await side.tokens_per_s(pace.WARM_UP_TOKENS)
        rates: dict[str, list[float]] = {name: [] for name in sides}
        for turn in range(arguments.pairs):
            for name in stats.alternating(turn, sides):
                rates[name].append(await sides[name].tokens_per_s(arguments.max_tokens))
                await asyncio.sleep(2.0)  # for the writes of the streams' own blocks
    for name, side in sides.items():
        loaded = side.num_cached / side.num_repeated
        print(f"decoding, {name}: tokens/s {stats.spread(rates[name])}; {loaded:.0%} of the old prompts were cached")
    loads = sides["with tiers"].num_cached > 0.9 * sides["with tiers"].num_repeated
    share = stats.ratio(rates["with tiers"], rates["without tiers"])
    met = stats.goal_at_least(f"decoding, {setup.name}, share of the throughput without tiers", share, MIN_SHARE)
    return stats.bars({f"decoding, {setup.name}, nine tenths of the old prompts were loaded": loads}) and met


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    transcripts.add_folder_argument(options)
    add("--parts", nargs="+", choices=PARTS, default=PARTS, help="what to measure (default: both)")
    add("--conversations", type=int, default=SampleSize(8, quick=1), help="of each file (default: %(default)s)")
    add("--kv-kib", type=int, nargs="+", choices=(2, 4, 8, 16, 32), default=[8, 32], help="per token (default: 8 32)")
    add(
        "--pairs",
        type=int,
        default=SampleSize(7, quick=stats.MIN_REPEATS),
        help="timings of decoding (default: %(default)s)",
    )
    add("--max-tokens", type=int, default=SampleSize(512, quick=32), help="per stream (default: %(default)s)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for Paceline; may be repeated")
    add("--vllm-arg", action="append", default=[], metavar="ARG", help="an argument for vLLM; may be repeated")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as folder:
        logs = Path(tempfile.mkdtemp(prefix="paceline-vllm-cache-"))
        print(f"logs are in {logs}", file=sys.stderr)
        measures = dict(zip(PARTS, (measure_agents, measure_decoding), strict=True))
        met = []
        for kv_kib in arguments.kv_kib:
            (own_logs := logs / str(kv_kib)).mkdir()
            setup = Setup(arguments, kv_kib, Path(folder) / str(kv_kib), own_logs)
            print(f"KV entries of {setup.name}", flush=True)
            parts = [part for part in arguments.parts if part == "agents" or kv_kib == arguments.kv_kib[0]]
            met += [asyncio.run(measures[part](setup, arguments)) for part in parts]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
