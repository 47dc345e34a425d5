"""Measures whether drafting from earlier answers slows down new questions of the same kind.

Each file is a kind of prompt. A cluster with default settings first answers --earlier of them, eight at a time. Each
further prompt is then answered greedily, by default and with `continuations: false`, in alternating order. The two have
separate prefix caches. The bar: by default, whole requests have at least 0.99 times the tokens/s, on each kind.

support.jsonl, beside this file, combines model-written phrases into complaints to a shop.
"""

import asyncio
import sys
import time
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path

from paceline.common.files.prompts import Prompt, load_prompts
from paceline.common.types.workers import AUTO
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient, Speculation

from bench.lib import report, stats
from bench.lib.arguments import SampleSize, base_parser, parse
from bench.lib.progress import log_elapsed, track
from bench.speculation.equality import EqualityCheck

NAME = "history"
BAR = 0.99
EARLIER_STREAMS = 8
SIDES = {"default": Speculation(), "without": Speculation(continuations=False)}


class Kind:
    def __init__(self, client: AsyncClient, name: str, max_tokens: int) -> None:
        self._client = client
        self._name = name
        self._max_tokens = max_tokens

    async def answer(self, prompt: Prompt, side: str, max_tokens: int = 0) -> tuple[tuple[int, ...], float]:
        """Return the tokens and their rate."""
        started_s = time.perf_counter()
        generation = await self._client.generate(
            messages=prompt.messages(),
            temperature=0,
            max_tokens=max_tokens or self._max_tokens,
            speculation=SIDES[side],
            cache_salt=f"{self._name}-{side}",
        )
        return generation.token_ids, len(generation.tokens) / (time.perf_counter() - started_s)

    async def fill_history(self, prompts: Sequence[Prompt]) -> None:
        slots = asyncio.Semaphore(EARLIER_STREAMS)

        async def answer(prompt: Prompt) -> None:
            async with slots:
                await self.answer(prompt, "default")

        await asyncio.gather(*map(answer, prompts))
        for side in SIDES:  # so that both have cached what the prompts share
            await self.answer(prompts[-1], side, 8)

    async def compare(self, prompts: Sequence[Prompt], equality: EqualityCheck) -> stats.Interval:
        rates: dict[str, list[float]] = {side: [] for side in SIDES}
        for turn, prompt in enumerate(track(prompts, self._name)):
            answers = {side: await self.answer(prompt, side) for side in stats.alternating(turn, SIDES)}
            equality.compare(answers["without"][0], answers["default"][0], f"{self._name}, prompt {turn}")
            for side, (_, rate) in answers.items():
                rates[side].append(rate)
        print(f"{self._name}: " + "; ".join(f"{side} {stats.spread(rates[side])} tokens/s" for side in SIDES))
        return stats.ratio(rates["default"], rates["without"])


async def measure(kinds: dict[str, list[Prompt]], arguments: Namespace) -> bool:
    spec = ClusterSpec(model=arguments.model, draft_model=arguments.draft_model, settings=tuple(arguments.set))
    cluster, equality, met = LocalCluster(spec), EqualityCheck(), []
    await asyncio.to_thread(cluster.prepare, log_elapsed)
    async with cluster, AsyncClient(cluster.grpc_address, timeout=600) as client:
        print(f"{cluster.processes['verifier-0'].model_id}, drafts from {cluster.processes['draft-0'].model_id}")
        for name, prompts in kinds.items():
            kind = Kind(client, name, arguments.tokens)
            await kind.fill_history(prompts[: -arguments.new])
            ratio = await kind.compare(prompts[-arguments.new :], equality)
            label = f"{name}, {arguments.new} new questions after {len(prompts) - arguments.new}"
            met.append(stats.goal_at_least(f"{label}, default relative to no history", ratio, BAR))
    return equality.judge() and all(met)


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    add("files", type=Path, nargs="+", metavar="FILE", help="prompts of one kind")
    add("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct", help="target model (default: %(default)s)")
    add("--draft-model", default=AUTO, help="draft model (default: %(default)s)")
    add("--set", action="append", default=[], metavar="SECTION.KEY=VALUE", help="a setting of the cluster")
    add("--suffix", default="", help="of the report's name")
    for flag, default, text in (
        ("--earlier", SampleSize(100, quick=8), "prompts that fill the history, at most"),
        ("--new", SampleSize(30, quick=5), "prompts that are timed"),
        ("--tokens", SampleSize(48, quick=16), "output tokens per request"),
    ):
        add(flag, type=int, default=default, metavar="N", help=f"{text} (default: %(default)s)")
    arguments = parse(options, NAME, sys.argv[1:])
    kinds = {file.stem: load_prompts(file, limit=arguments.earlier + arguments.new) for file in arguments.files}
    if not stats.MIN_REPEATS <= arguments.new < min(map(len, kinds.values())):
        options.error(f"--new must be at least {stats.MIN_REPEATS}, and each file must have more prompts than that")
    with report.reporting(NAME + arguments.suffix, arguments):
        print(f"{report.header(NAME, sys.argv[1:])}\n")
        met = asyncio.run(measure(kinds, arguments))
    return int(arguments.check and not met)


if __name__ == "__main__":
    sys.exit(main())
