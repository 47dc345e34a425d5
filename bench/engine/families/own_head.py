"""Speculation with Qwen3.5-4B's own MTP head, on a 4-bit file with its shapes and random weights.

Random weights agree on nothing, so the head is computed and an acceptance rate of 80 % is then IMPOSED on its tokens.
Whole sampled requests alternate with plain decoding, in real processes with the automatic draft length.
The engine alone then times rounds of three drafts, after a round that accepted all of them or none.

Bars: at least 1.6 times the speed of plain decoding, with the same text. A rollback costs at most 5 %.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import tempfile
import time
from argparse import Namespace
from dataclasses import replace
from functools import partial
from pathlib import Path

from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.probe import GREEDY
from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline_client import AsyncClient, Generation, Speculation

from bench.engine.families.random_files import random_file
from bench.engine.families.shapes import WITH_HEAD
from bench.lib import stats
from bench.lib.arguments import NO_PREFIX_CACHING, base_parser
from bench.lib.machine import ROOT
from bench.lib.report import benchmark_run

MIN_SPEEDUP = 1.6
MAX_ROLLBACK_COST = 1.05
_PROMPT = random.Random(0).sample(range(1000, 90_000), 16)  # noqa: S311
_ROLLBACK_DRAFTS = 3
_ROLLBACK_PAIRS = 20


async def _speedup(file: Path, text_file: Path, arguments: Namespace) -> bool:
    spec = ClusterSpec(model=str(file), draft_model="auto", settings=(NO_PREFIX_CACHING,))
    worker = (str(ROOT / "bench/engine/families/imposed_head.py"), str(text_file))
    await asyncio.to_thread(text_file.write_text, json.dumps(_PROMPT))  # for the worker's warm-up
    async with (
        LocalCluster(replace(spec, commands={**spec.commands, "draft": worker})) as cluster,
        AsyncClient(cluster.grpc_address, timeout=3600) as client,
    ):

        async def generate(speculation: Speculation) -> Generation:
            return await client.generate(
                _PROMPT,
                max_tokens=arguments.max_tokens,
                temperature=1.0,
                top_k=20,
                top_p=0.95,
                seed=1,
                ignore_eos=True,
                speculation=speculation,
            )

        plain, drafted = Speculation("off"), Speculation("auto", drafter="mtp")  # lookups would predict this text
        expected = (await generate(plain)).token_ids
        await asyncio.to_thread(text_file.write_text, json.dumps([*_PROMPT, *expected]))
        warm_up = await generate(drafted)
        rates: dict[Speculation, list[float]] = {plain: [], drafted: []}
        results = [warm_up]
        for turn in range(arguments.repeats):
            for speculation in stats.alternating(turn, rates):
                started = time.perf_counter()
                results.append(await generate(speculation))
                rates[speculation].append(len(expected) / (time.perf_counter() - started))
    rounds = sum(result.speculation.verify_rounds for result in results)
    accepted = sum(result.speculation.accepted_tokens for result in results)
    verified = sum(result.speculation.verified_tokens for result in results)
    print(f"tokens/s: with the head {stats.spread(rates[drafted])}, plain {stats.spread(rates[plain])}")
    print(f"per round: {verified / rounds:.2f} drafts verified, accepted length {1 + accepted / rounds:.2f}")
    speedup = stats.ratio(rates[drafted], rates[plain])
    is_fast = stats.at_least("speed relative to plain decoding, at an imposed 80 %", speedup, MIN_SPEEDUP)
    return stats.bars({"the same text": all(result.token_ids == expected for result in results)}) and is_fast


def _rollback(file: Path) -> bool:
    engine = load_engine(EngineSpec(str(file), kv_tokens=1024)).engine
    rows = 1 + _ROLLBACK_DRAFTS
    advances = {"rejecting": 1, "accepting": rows}  # tokens that each round commits
    for session in advances:
        assert engine.reserve(session, (_ROLLBACK_PAIRS + 2) * rows)

    def run_round(session: str, index: int) -> None:
        piece = Slice(session, index * advances[session], tuple(_PROMPT[:rows]), rows, GREEDY, 1)
        engine.step(StepPlan(index, (piece,)))

    seconds: dict[str, list[float]] = {session: [] for session in advances}
    for index in range(1 + _ROLLBACK_PAIRS):
        for session in stats.alternating(index, advances):
            seconds[session].append(stats.timed(partial(run_round, session, index)))
    after_rollback, without = seconds["rejecting"][1:], seconds["accepting"][1:]
    print(f"ms per round: after a rollback {stats.millis(after_rollback)}, without one {stats.millis(without)}")
    return stats.at_most("time of a round with a rollback", stats.ratio(after_rollback, without), MAX_ROLLBACK_COST)


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--max-tokens", type=int, default=128, help="of each answer (default: 128)")
    options.add_argument("--repeats", type=int, default=5, help="of each request (default: 5)")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as directory:
        file = random_file(WITH_HEAD)
        met = [asyncio.run(_speedup(file, Path(directory) / "text.json", arguments)), _rollback(file)]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
