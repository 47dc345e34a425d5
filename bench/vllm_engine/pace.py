"""Paceline's throughput as a share of that of `vllm serve`, on a simulated GPU whose steps take 8 ms.

Both run as real processes with their default settings, vLLM's real scheduler and async scheduling. In both, the model
runner is replaced by a queue of timed steps, so neither pays for preparing a step's tensors. The text is random, so
Paceline's lookups gain nothing. One client sends the same new prompts to each server in turn through /v1/completions,
and times whole requests, from sending the first to the end of the last.

Under load, vLLM also runs with a `stream_interval` of Paceline's tokens per chunk, which has no bar.

Bars: the share is at least 1 with 64 or more streams, and otherwise at least 0.95; all return the same text.
"""

from __future__ import annotations

import asyncio
import random
import sys
import tempfile
from argparse import Namespace
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import transformers
from paceline.engine.loader import resolver
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.local.cluster import ClusterSpec, LocalCluster

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from bench.vllm_engine import servers
from bench.vllm_engine.timed_device import STEP_S, TOKENS

PROMPT_TOKENS = 64
WARM_UP_TOKENS = 128  # enough to show the size of the chunks
MIN_SHARE = 0.95
MIN_BUSY_SHARE = 1.0
BUSY_STREAMS = 64
PACELINE, PLAIN, CHUNKED = "Paceline", "vllm serve", "vllm serve with equal chunks"
VLLM_ARGS = (
    "--distributed-executor-backend=bench.vllm_engine.timed_executor.TimedExecutor",
    "--max-model-len=2048",
    "--max-num-seqs=256",
    "--max-num-batched-tokens=8192",
    "--block-size=32",  # the smallest on a CPU
)


def save_model(folder: Path) -> None:
    """The weights never run. The tokenizer is a real one, because both servers detokenise."""
    demo = resolver.fetch("demo", print)
    shape: dict[str, Any] = {
        "vocab_size": transformers.AutoConfig.from_pretrained(demo).vocab_size,
        "hidden_size": 64,
        "intermediate_size": 64,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**shape)).save_pretrained(folder)
    for name, content in tokenizer_files(demo).items():
        (folder / name).write_bytes(content)


def valid_texts(samples: list[servers.Sample]) -> list[bytes]:
    """A random token can be a space and half a character. At the end of a text, vLLM withholds both."""
    return [text.encode("ascii", "ignore").rstrip() for sample in samples for text in sample.texts]


async def compare(urls: Mapping[str, str], num_requests: int, stream: bool, arguments: Namespace) -> bool:
    case = f"{num_requests} at a time, {'streamed' if stream else 'unstreamed'}"
    generator = random.Random(case)  # noqa: S311

    def new_prompts() -> list[list[int]]:
        # vLLM repeats a prompt that ends within a character, so the last token is fixed.
        return [[*generator.choices(TOKENS, k=PROMPT_TOKENS - 1), TOKENS[0]] for _ in range(num_requests)]

    sides = {name: partial(servers.take_sample, url, stream=stream) for name, url in urls.items()}
    warm_up = {name: await take(new_prompts(), max_tokens=WARM_UP_TOKENS) for name, take in sides.items()}
    latest = warm_up[PACELINE]
    if stream and (num_requests >= BUSY_STREAMS or round(latest.tokens_per_chunk) > 1):
        sides[CHUNKED] = partial(sides[PLAIN], cache_salt="chunked")  # the same server must prefill the prompts again
    samples: dict[str, list[servers.Sample]] = {name: [] for name in sides}
    for turn in range(arguments.pairs):
        prompts = new_prompts()
        for name in stats.alternating(turn, sides):
            options: dict[str, Any] = {"stream_interval": round(latest.tokens_per_chunk)} if name == CHUNKED else {}
            samples[name].append(await sides[name](prompts, max_tokens=arguments.max_tokens, **options))
            latest = samples[PACELINE][-1]
    rates = {name: [sample.tokens_per_s for sample in taken] for name, taken in samples.items()}
    for name, values in rates.items():
        shares = stats.spread([rate * STEP_S / num_requests for rate in values])
        sizes = stats.spread([sample.tokens_per_chunk for sample in samples[name]])
        print(
            f"{case}, {name}: {shares} of the device's {num_requests / STEP_S:.0f} tokens/s; tokens per chunk {sizes}"
        )
    if CHUNKED in rates:
        print(f"{case}, share with equal chunks: {stats.ratio(rates[PACELINE], rates[CHUNKED])}")
    texts = {tuple(valid_texts(taken)) for taken in samples.values()}
    same_text = stats.bars({f"{case}, the same text": len(texts) == 1})
    share = stats.ratio(rates[PACELINE], rates[PLAIN])
    bar = MIN_BUSY_SHARE if stream and num_requests >= BUSY_STREAMS else MIN_SHARE
    return stats.at_least(f"{case}, share of the throughput of {PLAIN}", share, bar) and same_text


async def measure(arguments: Namespace, model: Path, logs: Path) -> bool:
    args = (*arguments.vllm_arg, *VLLM_ARGS)
    settings = (f"verifier.engine.model_id={servers.MODEL_NAME}", *arguments.set)
    spec = ClusterSpec(model=str(model), engine="vllm", engine_args=args, settings=settings, log_dir=logs)
    async with LocalCluster(spec) as cluster, servers.vllm_serve(model, args, logs / "vllm.log") as url:
        urls = {PACELINE: cluster.http_url, PLAIN: url}
        modes = (True,) if arguments.streamed else (False, True)
        met = [await compare(urls, size, stream, arguments) for size in arguments.requests for stream in modes]
    return all(met)


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--requests", type=int, nargs="+", default=[1, 16, 64, 256], help="at a time (default: %(default)s)")
    add("--streamed", action="store_true", help="leave out the unstreamed cases")
    add("--pairs", type=int, default=stats.MIN_REPEATS, help="timings per case (default and minimum: %(default)s)")
    add("--max-tokens", type=int, default=SampleSize(512, quick=32), help="per response (default: %(default)s)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for Paceline; may be repeated")
    add("--vllm-arg", action="append", default=[], metavar="ARG", help="an argument for vLLM; may be repeated")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as model:
        if arguments.pairs < stats.MIN_REPEATS or min(arguments.max_tokens, *arguments.requests) < 1:
            options.error(f"expected at least {stats.MIN_REPEATS} pairs, one request and one token")
        logs = Path(tempfile.mkdtemp(prefix="paceline-vllm-pace-"))
        print(f"logs are in {logs}", file=sys.stderr)
        save_model(Path(model))
        met = asyncio.run(measure(arguments, Path(model), logs))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
