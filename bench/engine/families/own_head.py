"""Speculation with Qwen3.5-4B's own MTP head, on a 4-bit file with its shapes and random weights.

Random weights agree on nothing, so the head is computed and an acceptance rate of 80 % is then IMPOSED on its tokens.
Whole requests alternate with plain decoding, in real processes with the automatic draft length. Sampled text spreads
over the vocabulary, as other languages do; greedy text stays among the common tokens, as English mostly does.
The engine alone then times rounds of three drafts, after a round that accepted all of them or none.

Bars: at least 1.6 times the speed of plain decoding, with the same text. A rollback costs at most 5 %.
"""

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
from typing import Any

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
_COMMON_TOKENS = 96 * 1024  # a BPE vocabulary is roughly in order of frequency
_PROMPT = random.Random(0).sample(range(1000, 90_000), 16)  # noqa: S311
_SAMPLING: dict[str, dict[str, Any]] = {
    "sampled": {"temperature": 1.0, "top_k": 20, "top_p": 0.95, "seed": 1},
    "greedy": {"temperature": 0},
}
_ROLLBACK_DRAFTS = 3
_ROLLBACK_PAIRS = 20


async def _speedups(file: Path, text_file: Path, arguments: Namespace) -> bool:
    spec = ClusterSpec(model=str(file), draft_model="auto", settings=(NO_PREFIX_CACHING,))
    worker = (str(ROOT / "bench/engine/families/imposed_head.py"), str(text_file))
    await asyncio.to_thread(text_file.write_text, json.dumps(_PROMPT))  # for the worker's warm-up
    async with (
        LocalCluster(replace(spec, commands={**spec.commands, "draft": worker})) as cluster,
        AsyncClient(cluster.grpc_address, timeout=3600) as client,
    ):
        met = [await _speedup(case, client, text_file, arguments) for case in _SAMPLING]
    return all(met)


async def _speedup(case: str, client: AsyncClient, text_file: Path, arguments: Namespace) -> bool:
    generate = partial(client.generate, _PROMPT, max_tokens=arguments.max_tokens, ignore_eos=True, **_SAMPLING[case])
    plain, drafted = Speculation("off"), Speculation("auto", drafter="mtp")  # lookups would predict this text
    rates: dict[Speculation, list[float]] = {plain: [], drafted: []}
    results: list[Generation] = []
    for turn in range(arguments.repeats):
        for speculation in stats.alternating(turn, rates):  # plain comes first, and tells the worker the text
            started = time.perf_counter()
            results.append(await generate(speculation=speculation))
            rates[speculation].append(arguments.max_tokens / (time.perf_counter() - started))
            await asyncio.to_thread(text_file.write_text, json.dumps([*_PROMPT, *results[0].token_ids]))
    expected = results[0].token_ids
    rounds = sum(result.speculation.verify_rounds for result in results)
    accepted = sum(result.speculation.accepted_tokens for result in results)
    verified = sum(result.speculation.verified_tokens for result in results)
    print(f"{case}: {sum(token >= _COMMON_TOKENS for token in expected) / len(expected):.0%} of the tokens are rare")
    print(f"{case}, tokens/s: with the head {stats.spread(rates[drafted])}, plain {stats.spread(rates[plain])}")
    print(f"{case}, per round: {verified / rounds:.2f} drafts verified, accepted length {1 + accepted / rounds:.2f}")
    speedup = stats.ratio(rates[drafted], rates[plain])
    is_fast = stats.goal_at_least(f"{case}, speed relative to plain decoding at an imposed 80 %", speedup, MIN_SPEEDUP)
    return stats.bars({f"{case}, no token differs": all(one.token_ids == expected for one in results)}) and is_fast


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
    return stats.goal_at_most(
        "time of a round with a rollback", stats.ratio(after_rollback, without), MAX_ROLLBACK_COST
    )


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--max-tokens", type=int, default=128, help="of each answer (default: 128)")
    options.add_argument("--repeats", type=int, default=5, help="of each request (default: 5)")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as directory:
        file = random_file(WITH_HEAD)
        met = [asyncio.run(_speedups(file, Path(directory) / "text.json", arguments)), _rollback(file)]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
