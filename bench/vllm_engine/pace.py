"""Paceline's throughput as a share of that of `vllm serve`, on a simulated GPU whose steps take 8 ms.

Both run as real processes with their default settings, vLLM's real scheduler and async scheduling. In both, the model
runner is replaced by a queue of timed steps, so neither pays for preparing a step's tensors. The text is random, so
Paceline's lookups gain nothing. One client sends the same new prompts to each server in turn through /v1/completions,
and times whole requests, from sending the first to the end of the last.

Bars: the share is at least 0.95 with 1, 16 and 64 requests, streamed and unstreamed; both return the same text.
"""

from __future__ import annotations

import asyncio
import random
import sys
import tempfile
from argparse import Namespace
from collections.abc import Mapping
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
WARM_UP_TOKENS = 32
MIN_SHARE = 0.95
PACELINE, PLAIN = "Paceline", "vllm serve"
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
    samples: dict[str, list[servers.Sample]] = {name: [] for name in urls}
    for turn, max_tokens in enumerate([WARM_UP_TOKENS, *[arguments.max_tokens] * arguments.pairs]):
        # vLLM repeats a prompt that ends within a character, so the last token is fixed.
        prompts = [[*generator.choices(TOKENS, k=PROMPT_TOKENS - 1), TOKENS[0]] for _ in range(num_requests)]
        for name in sorted(urls, reverse=bool(turn % 2)):
            samples[name].append(await servers.take_sample(urls[name], prompts, max_tokens=max_tokens, stream=stream))
    rates = {name: [sample.tokens_per_s for sample in taken[1:]] for name, taken in samples.items()}
    for name, values in rates.items():
        shares = [rate * STEP_S / num_requests for rate in values]
        print(f"{case}, {name}: {stats.spread(shares)} of the device's {num_requests / STEP_S:.0f} tokens/s")
    same_text = stats.bars({f"{case}, the same text": valid_texts(samples[PACELINE]) == valid_texts(samples[PLAIN])})
    share = stats.ratio(rates[PACELINE], rates[PLAIN])
    return stats.at_least(f"{case}, share of the throughput of {PLAIN}", share, MIN_SHARE) and same_text


async def measure(arguments: Namespace, model: Path, logs: Path) -> bool:
    args = (*arguments.vllm_arg, *VLLM_ARGS)
    settings = (f"verifier.engine.model_id={servers.MODEL_NAME}", *arguments.set)
    spec = ClusterSpec(model=str(model), engine="vllm", engine_args=args, settings=settings, log_dir=logs)
    async with LocalCluster(spec) as cluster, servers.vllm_serve(model, args, logs / "vllm.log") as url:
        urls = {PACELINE: cluster.http_url, PLAIN: url}
        met = [await compare(urls, size, stream, arguments) for size in arguments.requests for stream in (False, True)]
    return all(met)


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--requests", type=int, nargs="+", default=[1, 16, 64], help="concurrent requests (default: %(default)s)")
    add("--pairs", type=int, default=stats.MIN_REPEATS, help="timings per case (default and minimum: %(default)s)")
    add("--max-tokens", type=int, default=SampleSize(256, quick=32), help="per response (default: %(default)s)")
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
