"""Paceline's throughput as a share of that of `vllm serve`, on a simulated GPU.

Both run as real processes with their default settings, vLLM's real scheduler and async scheduling. In both, the model
runner is replaced by a queue of timed steps, and by as much computing as its Python takes. A step takes as long as we
estimate for an 8B model on an H100, or else 8 ms. The text is random, so Paceline's lookups gain nothing. One client
sends the same new prompts to each server in turn through /v1/completions, and times whole streamed requests.

vLLM has its Rust frontend. Under load, it also runs with a `stream_interval` of Paceline's tokens per chunk. Then both
run with a head that drafts one token, which is the most that Paceline verifies for each of 256 requests. Last, a long
cached conversation gets further turns of about 500 tokens through /v1/chat/completions, with steps of 8 ms.

Bars: the share is at least 0.97 with an H100's step times, also with equal chunks or a head, and at least 0.9 with
8 ms. With the most streams, the engine's process takes at most 1.25 times the CPU time per step of vLLM's. All return
the same text. A further turn's first token takes at most 1.25 times as long.
"""

import asyncio
import json
import random
import sys
import tempfile
from argparse import Namespace
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import torch
import transformers
from paceline.engine.loader import resolver
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.local.cluster import ClusterSpec, LocalCluster
from safetensors.torch import save_file
from tokenizers import Tokenizer

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from bench.vllm_engine import further_turns, servers
from bench.vllm_engine.timed_device import PANEL_KEY, TOKENS, Panel, StepTimes, Usage

PAGE = 32  # the smallest on a CPU
PROMPT_TOKENS = 64
WARM_UP_TOKENS = 128  # enough to show the size of the chunks
MIN_SHARE = {StepTimes.H100: 0.97, StepTimes.FIXED: 0.9}
MAX_CPU_RATIO = 1.25
SETUPS = ("plain", "head", "turns")
LONG_CONTEXT = 131_072
PACELINE, PLAIN, CHUNKED = "Paceline", "vllm serve", "vllm serve with equal chunks"
VLLM_ARGS = (
    "--distributed-executor-backend=bench.vllm_engine.timed_executor.TimedExecutor",
    "--max-model-len=2048",
    "--max-num-seqs=256",
    "--max-num-batched-tokens=8192",
    f"--block-size={PAGE}",
)


def save_model(folder: Path, files: Mapping[str, bytes] | None = None, **changes: int) -> None:
    """The weights never run. The tokenizer is a real one, because both servers detokenise."""
    demo = resolver.fetch("demo", print)
    shape: dict[str, Any] = {
        "vocab_size": transformers.AutoConfig.from_pretrained(demo).vocab_size,
        "hidden_size": 64,
        "intermediate_size": 64,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    shape |= changes
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**shape)).save_pretrained(folder)
    for name, content in (files or tokenizer_files(demo)).items():
        (folder / name).write_bytes(content)


def save_head(folder: Path, model: Path) -> tuple[str, ...]:
    """Return vLLM's arguments for an EAGLE-3 head, whose weights never run either."""
    config = json.loads((model / "config.json").read_text())
    config |= {"architectures": ["Eagle3LlamaForCausalLM"], "eagle_aux_hidden_state_layer_ids": [0, 0, 0]}
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config | {"draft_vocab_size": config["vocab_size"]}))
    save_file({"unused": torch.zeros(1)}, folder / "model.safetensors")
    options = {"method": "eagle3", "model": str(folder), "num_speculative_tokens": 1}
    return f"--speculative-config={json.dumps(options)}", "--load-format=dummy"


def device_args(panel: Panel, kv_tokens: int, max_context: int) -> tuple[str, ...]:
    return (
        f"--max-model-len={min(max_context, kv_tokens - 2 * PAGE)}",
        f"--num-gpu-blocks-override={kv_tokens // PAGE}",
        f"--additional-config={json.dumps({PANEL_KEY: str(panel.path)})}",
    )


def valid_texts(samples: list[servers.Sample]) -> list[bytes]:
    """A random token can be a space and half a character. At the end of a text, vLLM withholds both."""
    return [text.encode("ascii", "ignore").rstrip() for sample in samples for text in sample.texts]


class Server(NamedTuple):
    url: str
    panel: Panel


class Case(NamedTuple):
    num_requests: int
    step_times: StepTimes
    has_head: bool = False

    def __str__(self) -> str:
        steps = "an H100's steps" if self.step_times is StepTimes.H100 else "8 ms steps"
        return f"{self.num_requests} at a time, {steps}{' and a head' if self.has_head else ''}"


class Timing(NamedTuple):
    sample: servers.Sample
    usage: Usage


async def time_server(server: Server, prompts: Sequence[Sequence[int]], **options: Any) -> Timing:
    before = server.panel.usage
    sample = await servers.take_sample(server.url, prompts, stream=True, **options)
    return Timing(sample, server.panel.usage.since(before))


async def time_in_turn(running: Mapping[str, Server], case: Case, arguments: Namespace) -> dict[str, list[Timing]]:
    generator = random.Random(str(case))  # noqa: S311

    def new_prompts() -> list[list[int]]:
        # vLLM repeats a prompt that ends within a character, so the last token is fixed.
        return [[*generator.choices(TOKENS, k=PROMPT_TOKENS - 1), TOKENS[0]] for _ in range(case.num_requests)]

    for server in running.values():
        server.panel.step_times = case.step_times
    sides = {name: partial(time_server, server) for name, server in running.items()}
    warm_up = {name: await take(new_prompts(), max_tokens=WARM_UP_TOKENS) for name, take in sides.items()}
    chunk_tokens = round(warm_up[PACELINE].sample.tokens_per_chunk)
    if chunk_tokens > 1 and not case.has_head:
        sides[CHUNKED] = partial(sides[PLAIN], cache_salt="chunked")  # the same server must prefill the prompts again
    timings: dict[str, list[Timing]] = {name: [] for name in sides}
    for turn in range(arguments.pairs):
        prompts = new_prompts()
        for name in stats.alternating(turn, sides):
            options: dict[str, Any] = {"stream_interval": chunk_tokens} if name == CHUNKED else {}
            timings[name].append(await sides[name](prompts, max_tokens=arguments.max_tokens, **options))
            if name == PACELINE:
                chunk_tokens = round(timings[name][-1].sample.tokens_per_chunk)
    return timings


def judge(case: Case, timings: Mapping[str, Sequence[Timing]], *, is_largest: bool) -> bool:
    rates = {name: [timing.sample.tokens_per_s for timing in taken] for name, taken in timings.items()}
    cpu_ms = {name: [1e3 * one.usage.cpu_s / one.usage.num_steps for one in taken] for name, taken in timings.items()}
    for name, taken in timings.items():
        sizes = stats.spread([timing.sample.tokens_per_chunk for timing in taken])
        step_ms = stats.spread([1e3 * timing.usage.device_s / timing.usage.num_steps for timing in taken])
        print(
            f"{case}, {name}: tokens/s {round(median(rates[name]))}; tokens per chunk {sizes}; "
            f"ms per step on the device {step_ms}, and of the engine's CPU {stats.spread(cpu_ms[name])}"
        )
    texts = {tuple(valid_texts([timing.sample for timing in taken])) for taken in timings.values()}
    met = [stats.bars({f"{case}, the same text": len(texts) == 1})]
    for name in [name for name in rates if name != PACELINE]:
        label, share = f"{case}, share of the throughput of {name}", stats.ratio(rates[PACELINE], rates[name])
        if name == CHUNKED and case.step_times is StepTimes.FIXED:
            print(f"{label}: {share}")
        else:
            met.append(stats.goal_at_least(label, share, MIN_SHARE[case.step_times]))
    if is_largest:
        label = f"{case}, the engine's CPU time per step against that of {PLAIN}"
        met.append(stats.goal_at_most(label, stats.ratio(cpu_ms[PACELINE], cpu_ms[PLAIN]), MAX_CPU_RATIO))
        ours, theirs = ([_without_runner_s(timing.usage) for timing in timings[name]] for name in (PACELINE, PLAIN))
        print(f"{case}, the same without the model runner: {stats.ratio(ours, theirs)}")
    return all(met)


def _without_runner_s(usage: Usage) -> float:
    return (usage.cpu_s - usage.runner_s) / usage.num_steps


@asynccontextmanager
async def both_servers(
    model: Path, args: Sequence[str], settings: Sequence[str], logs: Path
) -> AsyncIterator[dict[str, Server]]:
    await asyncio.to_thread(logs.mkdir)
    ours, theirs = (Panel.create(logs / f"{name}.panel", StepTimes.H100) for name in ("paceline", "vllm"))

    def args_with(panel: Panel) -> tuple[str, ...]:
        return *args, f"--additional-config={json.dumps({PANEL_KEY: str(panel.path)})}"

    settings = (f"verifier.engine.model_id={servers.MODEL_NAME}", *settings)
    spec = ClusterSpec(model=str(model), engine="vllm", engine_args=args_with(ours), settings=settings, log_dir=logs)
    async with LocalCluster(spec) as cluster, servers.vllm_serve(model, args_with(theirs), logs / "vllm.log") as url:
        yield {PACELINE: Server(cluster.http_url, ours), PLAIN: Server(url, theirs)}


async def time_further_turns(running: Mapping[str, Server], model: Path, lengths: Sequence[int]) -> bool:
    for server in running.values():
        server.panel.step_times = StepTimes.FIXED
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    urls = running[PACELINE].url, running[PLAIN].url
    return all([await further_turns.measure(*urls, tokenizer, length) for length in lengths])


async def measure(arguments: Namespace, folder: Path, logs: Path) -> bool:
    save_model(model := folder / "model", max_position_embeddings=LONG_CONTEXT)
    largest = max(arguments.requests)
    plain = [*(Case(size, StepTimes.H100) for size in arguments.requests), Case(largest, StepTimes.FIXED)]
    setups = {
        "plain": ((), plain),
        "head": (save_head(folder / "head", model), [Case(largest, StepTimes.H100, has_head=True)]),
        "turns": ((f"--max-model-len={LONG_CONTEXT}",), []),
    }
    met = []
    for name in arguments.setups:
        own_args, cases = setups[name]
        args = (*arguments.vllm_arg, *VLLM_ARGS, *own_args)
        async with both_servers(model, args, arguments.set, logs / name) as running:
            for case in cases:
                timings = await time_in_turn(running, case, arguments)
                met.append(judge(case, timings, is_largest=case.num_requests == largest))
            if name == "turns":
                met.append(await time_further_turns(running, model, arguments.cached_tokens))
    return all(met)


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--requests", type=int, nargs="+", default=[1, 16, 64, 256], help="at a time (default: %(default)s)")
    add("--setups", nargs="+", choices=SETUPS, default=SETUPS, help="what to measure (default: all)")
    add("--cached-tokens", type=int, nargs="+", default=[20_000, 100_000], help="before a turn (default: %(default)s)")
    add("--pairs", type=int, default=stats.MIN_REPEATS, help="timings per case (default and minimum: %(default)s)")
    add("--max-tokens", type=int, default=SampleSize(512, quick=32), help="per response (default: %(default)s)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for Paceline; may be repeated")
    add("--vllm-arg", action="append", default=[], metavar="ARG", help="an argument for vLLM; may be repeated")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as folder:
        if arguments.pairs < stats.MIN_REPEATS or min(arguments.max_tokens, *arguments.requests) < 1:
            options.error(f"expected at least {stats.MIN_REPEATS} pairs, one request and one token")
        logs = Path(tempfile.mkdtemp(prefix="paceline-vllm-pace-"))
        print(f"logs are in {logs}", file=sys.stderr)
        met = asyncio.run(measure(arguments, Path(folder), logs))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
