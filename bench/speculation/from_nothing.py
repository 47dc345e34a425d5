"""Trains a drafter from scratch with `paceline train --quick`, then measures its accepted length in a cluster.

The whole command is timed, including prompt generation and the capture of its target cache (bar: under 25 minutes).
The drafter then serves without any other drafter (bar: a greedy accepted length τ of at least 1.5 on every prompt set).
If --out already holds a drafter, training and its bar are skipped.

This benchmark's own --quick is a different option from the trainer's, and is much smaller. It runs the same two stages
on 40 prompts and for 100 steps, which cannot reach the bars above. Its bars are 3 minutes and a τ of 1.05 over all sets
together, which shows only that the drafter has begun to learn and can be served.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from functools import partial
from pathlib import Path

from paceline.evaluation.conversations import PromptOptions, run_conversation
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline.speculation.figures import AcceptanceStats, ObservedRound
from paceline.training.quick import QuickSettings, prepare_cache
from paceline_client import AsyncClient, Speculation

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, PROMPTS, SampleSize, parser, prompt_sets
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from bench.speculation.speedup import trained_drafter

MINUTES_BAR = 25.0
TAU_BAR = 1.5
MAX_TOKENS = 128
MAX_DRAFT_TOKENS = 7

# For this benchmark's --quick. They are named "small" because the trainer's --quick is the full-size case here.
SMALL_CAPTURE = QuickSettings(prompts=8, max_tokens=32)
SMALL_NUM_STEPS = 100
SMALL_MINUTES_BAR = 3.0
SMALL_TAU_BAR = 1.05


def train(out: Path, arguments: Namespace) -> bool:
    """Train a drafter into ``out`` and judge the time that it takes. Raises CalledProcessError if training fails."""
    started = time.monotonic()
    if arguments.quick:
        # `paceline train --quick` has no options for the size of its capture.
        log = partial(print, file=sys.stderr)
        cache = prepare_cache(out, arguments.model, arguments.threads, log, settings=SMALL_CAPTURE)
        recipe = ["--cache", str(cache), "--steps", str(SMALL_NUM_STEPS)]
    else:
        recipe = ["--quick"]
    command = [sys.executable, "-m", "paceline.training", *recipe, "--model", arguments.model, "--out", str(out)]
    subprocess.run([*command, "--threads", str(arguments.threads)], check=True)
    minutes = (time.monotonic() - started) / 60
    bar = SMALL_MINUTES_BAR if arguments.quick else MINUTES_BAR
    return stats.bars({f"a drafter from scratch in under {bar:g} minutes: {minutes:.1f}": minutes < bar})


async def serve_prompts(drafter: Path, arguments: Namespace) -> dict[str, AcceptanceStats]:
    """Decode the prompts greedily with only this drafter, and return the acceptance statistics of each set."""
    spec = ClusterSpec(
        model=arguments.model, drafter_checkpoint=drafter, threads=arguments.threads, settings=(LONG_DRAFT_DEADLINE,)
    )
    options = PromptOptions(max_tokens=SMALL_CAPTURE.max_tokens if arguments.quick else MAX_TOKENS)
    by_set = {}
    async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
        (model,) = await client.models()
        name = trained_drafter(model.drafters)
        speculation = Speculation(mode="fixed", max_draft_tokens=MAX_DRAFT_TOKENS, drafter=name)
        for domain, prompts in prompt_sets(arguments.prompts, arguments.limit).items():
            rounds: list[ObservedRound] = []
            for prompt in track(prompts, domain):
                rounds += (await run_conversation(client, prompt, speculation, options)).rounds
            by_set[domain] = AcceptanceStats(rounds)
            print(f"{name}, {domain}, {len(prompts)} prompts: τ {by_set[domain].tau or 0.0:.2f}", flush=True)
    return by_set


def check_accepted_lengths(by_set: dict[str, AcceptanceStats], *, quick: bool) -> bool:
    if quick:
        pooled = AcceptanceStats(observed for figures in by_set.values() for observed in figures.rounds)
        return stats.at_least("greedy τ over all sets", pooled.tau, SMALL_TAU_BAR)
    met = True
    for domain, figures in by_set.items():
        met &= stats.at_least(f"greedy τ on {domain}", figures.tau, TAU_BAR)
    return met


def main() -> int:
    options = parser(__doc__)
    add = options.add_argument
    add("--prompts", type=Path, default=PROMPTS, metavar="FOLDER", help="prompt sets (default: bench/prompts)")
    add("--limit", type=int, default=SampleSize(12, quick=2), help="maximum prompts per set (default: %(default)s)")
    add("--out", type=Path, metavar="FOLDER", help="folder of the training run (default: a temporary one)")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as scratch:
        out = arguments.out or Path(scratch)
        drafter = out / "drafter"
        met = drafter.exists() or train(out, arguments)
        met &= check_accepted_lengths(asyncio.run(serve_prompts(drafter, arguments)), quick=arguments.quick)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
