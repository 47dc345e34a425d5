"""Measures the speedup of SmolLM3-3B by kind of text, with default settings, in about 15 minutes for each format.

One client sends each prompt with and without speculation, in turns and uncached. The answers to earlier prompts can
serve as drafts. The model does not reason. By default the prompts are our own, eight of each kind, and are sampled as
the model recommends. With --spec-bench, they are the first turns in that file, are decoded greedily, and leave out
those that resemble the draft's training text.
"""

import asyncio
import json
import statistics
import sys
from argparse import Namespace
from collections.abc import Sequence
from contextlib import aclosing
from pathlib import Path

from paceline.common.types.workers import AUTO

from bench.everyday import figures
from bench.everyday.client import Sample
from bench.everyday.collector import Collector
from bench.everyday.options import BF16, Q4_K_M, TARGET, add_list_option
from bench.everyday.overlap import seen_prompts
from bench.everyday.paceline_server import PacelineServer
from bench.everyday.sides import Side
from bench.everyday.store import SampleStore, default_folder
from bench.everyday.workload import KINDS, Conversation
from bench.lib import report, stats
from bench.lib.arguments import NO_PREFIX_CACHING, SampleSize, base_parser, parse
from bench.native_peers.llama_cpp.gguf_files import converted

NAME = "kinds"


def _spec_bench(file: Path) -> list[Conversation]:
    records = map(json.loads, file.read_text(encoding="utf-8").splitlines())
    conversations = [
        Conversation(f"{record['category']}-{index}", record["category"], (record["turns"][0],), may_think=False)
        for index, record in enumerate(records)
    ]
    seen = seen_prompts()
    return [conversation for conversation in conversations if not seen.resembling(conversation)]


def _print_kind(kind: str, pairs: Sequence[tuple[Sample, Sample]]) -> None:
    """Each pair has the sample with speculation first."""
    decoding = [one.decode_rate / plain.decode_rate for one, plain in pairs if one.decode_rate and plain.decode_rate]
    tokens_per_step = statistics.mean(len(one.tokens) / len(one.rounds) for one, _ in pairs)
    print(f"\n{kind}, {len(pairs)} prompts")
    print(f"  whole requests: {stats.spread([one.rate / plain.rate for one, plain in pairs])}")
    print(f"  decoding alone: {stats.spread(decoding)}")
    print(f"  mean tokens per step of the target: {tokens_per_step:.2f}")


async def _measure(weights: str, conversations: Sequence[Conversation], arguments: Namespace) -> bool:
    model = TARGET if weights == BF16 else converted(TARGET, weights.upper())
    server = PacelineServer(model, AUTO, settings=(NO_PREFIX_CACHING,))
    options = {"temperature": 0} if arguments.spec_bench else {}
    sides = [
        Side("plain", server, arguments.max_tokens, {**options, "speculation": {"mode": "off"}}),
        Side("default", server, arguments.max_tokens, {**options, "cache_salt": "one history"}),
    ]
    async with aclosing(Collector(SampleStore(default_folder()))) as collector:
        samples = await collector.collect(sides, conversations, len(conversations))
    figures.print_samples(samples, conversations)
    pairs = list(zip(samples["default"], samples["plain"], strict=True))
    for kind in dict.fromkeys(conversation.kind for conversation in conversations):
        _print_kind(kind, [pair for pair, each in zip(pairs, conversations, strict=True) if each.kind == kind])
    _print_kind("all kinds", pairs)
    return stats.at_most("answers that differ from plain decoding", sum(a.tokens != b.tokens for a, b in pairs), 0)


def main() -> int:
    options = base_parser(__doc__)
    add_list_option(options, "--formats", (Q4_K_M, BF16))
    options.add_argument("--spec-bench", type=Path, metavar="FILE", help="JSON lines with `category` and `turns`")
    options.add_argument(
        "--max-tokens", type=int, default=SampleSize(160, quick=8), help="output tokens (default: %(default)s)"
    )
    arguments = parse(options, NAME, sys.argv[1:])
    conversations = _spec_bench(arguments.spec_bench) if arguments.spec_bench else KINDS
    met = []
    for weights in arguments.formats:
        with report.reporting(f"{NAME}_{'spec_bench_' if arguments.spec_bench else ''}{weights}", arguments):
            print(f"{report.header(NAME, sys.argv[1:])}\n\n{Path(TARGET).name}, up to {arguments.max_tokens} tokens")
            met.append(asyncio.run(_measure(weights, conversations, arguments)))
    return int(arguments.check and not all(met))


if __name__ == "__main__":
    sys.exit(main())
