"""Trains a drafter from scratch with `paceline train --quick`, then measures its accepted length in a cluster."""

from __future__ import annotations

import asyncio
import subprocess
import sys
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
from bench.lib.arguments import LONG_DRAFT_DEADLINE, prompt_sets
from bench.lib.progress import track
from bench.speculation.speedup import trained_drafter

MINUTES_BAR = 25.0
TAU_BAR = 1.5
MAX_TOKENS = 128
MAX_DRAFT_TOKENS = 7
PROMPTS_PER_SET = 12

# For this benchmark's --quick. They are named "small" because the trainer's --quick is the full-size case here.
SMALL_CAPTURE = QuickSettings(prompts=8, max_tokens=32)
SMALL_NUM_STEPS = 100
SMALL_PROMPTS_PER_SET = 2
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
    return stats.at_most("minutes to train a drafter from scratch", minutes, bar)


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
        for domain, prompts in prompt_sets(limit=SMALL_PROMPTS_PER_SET if arguments.quick else PROMPTS_PER_SET).items():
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


def measure(arguments: Namespace, scratch: Path) -> bool:
    out = arguments.out or scratch
    drafter = out / "drafter"
    met = drafter.exists() or train(out, arguments)
    return check_accepted_lengths(asyncio.run(serve_prompts(drafter, arguments)), quick=arguments.quick) and met
