"""Estimates the gain from verifying a tree of draft tokens instead of a chain, by replaying a recording.

Both shapes keep the tokens whose path probability exceeds one threshold, and extend those above another. Each gets its
best thresholds in hindsight. A round costs one draft step per depth and one verify step, and nothing else: a tree's
mask and KV compaction are free. Off the target's text, the draft model is assumed to be as confident as on it.
"""

from __future__ import annotations

import asyncio
import statistics
from argparse import Namespace
from bisect import bisect_right
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from multiprocessing import get_context
from typing import NamedTuple

from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import Slice, StepPlan
from paceline.runtime.machine.resources import available_cpus
from paceline.speculation.cost import CostCurve
from paceline.types.params import SamplingParams

from bench.speculation.pair import workload
from bench.speculation.replay.engine import DRAFT_CURVE, TARGET_CURVE, Curve
from bench.speculation.replay.recording import Position, Recording, load_recording, recording_file

MAX_DEPTH = 11
MAX_CHILDREN = 8
THRESHOLDS = (0.005, 0.01, 0.02, 0.04, 0.07, 0.1, 0.15, 0.2, 0.3, 0.45, 0.6)
ROW_COUNTS = (1, 2, 4, 6, 8, 12, 16, 24, 32, 64)
_EDGES = (0.01, 0.02, 0.05, 0.1, 0.2, 0.35, 0.5, 0.65, 0.8, 0.9, 0.97)  # between bins of the draft's probability
_CONTEXT = 96
_PASSES = 5


class Round(NamedTuple):
    committed: int
    verified: int
    draft_rows: Sequence[int]  # by step


async def estimate(arguments: Namespace) -> bool:
    prompts = workload.load(arguments.prompts, arguments.per_kind)
    recording = load_recording(await asyncio.to_thread(recording_file, arguments.model, arguments.draft_model, prompts))
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        target = await asyncio.wrap_future(pool.submit(_measure_curve, arguments.model, ""))
        draft = await asyncio.wrap_future(pool.submit(_measure_curve, arguments.draft_model, "int8"))
    ranks = [position.rank for output in recording for position in output]
    shares = ", ".join(f"top {n} {sum(rank < n for rank in ranks) / len(ranks):.0%}" for n in (1, 2, 4, 8))
    print(f"{len(ranks)} recorded tokens; the target's token is in the draft's {shares}")
    print(f"measured verify step, rows and ms: {', '.join(f'{rows} {1e3 * seconds:.0f}' for rows, seconds in target)}")
    chains, trees = (all_policies(recording, children) for children in (1, MAX_CHILDREN))
    for name, curves in {"measured": (target, draft), "invented GPU-like": (TARGET_CURVE, DRAFT_CURVE)}.items():
        verify_s, draft_s = (CostCurve(curve).seconds for curve in curves)
        best = [max(policies, key=lambda rounds: rate(rounds, verify_s, draft_s)) for policies in (chains, trees)]
        for shape, rounds in zip(("chain", "tree"), best, strict=True):
            verified = statistics.fmean(one.verified for one in rounds)
            committed = statistics.fmean(one.committed for one in rounds)
            speed = f"{rate(rounds, verify_s, draft_s):.1f} tokens/s"
            print(f"{name} step times, {shape}: {speed}; per round {verified:.1f} verified, {committed:.2f} committed")
        gain = rate(best[1], verify_s, draft_s) / rate(best[0], verify_s, draft_s)
        print(f"{name} step times, tree relative to chain: {gain:.3f}")
    return True


def rate(rounds: Sequence[Round], verify_s: Callable[[float], float], draft_s: Callable[[float], float]) -> float:
    seconds = sum(verify_s(1 + one.verified) + sum(map(draft_s, one.draft_rows)) for one in rounds)
    return sum(one.committed for one in rounds) / seconds


def all_policies(recording: Recording, children: int) -> list[list[Round]]:
    """Return the rounds that decode the recording, for each pair of thresholds."""
    calibrated = _calibrated(recording, children)
    return [
        [one for output in calibrated for one in _decode(output, keep, extend)]
        for keep, extend in product(THRESHOLDS, THRESHOLDS)
        if extend >= keep
    ]


def _calibrated(recording: Recording, children: int) -> Recording:
    """Replace the draft's probabilities with the frequency of a match at that probability."""
    matches: list[list[bool]] = [[] for _ in range(len(_EDGES) + 1)]
    for position in (position for output in recording for position in output):
        for rank, probability in enumerate(position.probabilities[:children]):
            matches[bisect_right(_EDGES, probability)].append(rank == position.rank)
    frequency = [statistics.fmean(hits) if hits else 0.0 for hits in matches]
    return [
        [
            Position(rank, [frequency[bisect_right(_EDGES, value)] for value in values[:children]])
            for rank, values in output
        ]
        for output in recording
    ]


def _decode(output: Sequence[Position], keep: float, extend: float) -> list[Round]:
    rounds = []
    start = 0
    while start < len(output):
        frontier = [(1.0, True)]  # path probability, and whether the path is the target's text
        accepted = verified = 0
        draft_rows = []
        for position in output[start : min(start + MAX_DEPTH, len(output) - 1)]:
            if not frontier:
                break
            draft_rows.append(len(frontier))
            kept = [
                (path * probability, correct and rank == position.rank)
                for path, correct in frontier
                for rank, probability in enumerate(position.probabilities)
                if path * probability >= keep
            ]
            verified += len(kept)
            accepted += any(correct for _, correct in kept)
            frontier = [node for node in kept if node[0] >= extend]
        rounds.append(Round(accepted + 1, verified, draft_rows))
        start += accepted + 1
    return rounds


def _measure_curve(model: str, weights: str) -> Curve:
    """Return the median time of one session's step by its rows, over interleaved passes."""
    engine = load_engine(EngineSpec(model=model, preferred_weights=weights, threads=len(available_cpus()))).engine
    engine.reserve("curve", _CONTEXT + ROW_COUNTS[-1])

    def step_s(start: int, rows: int) -> float:
        piece = Slice("curve", start, (1,) * rows, rows, SamplingParams(temperature=0), 1)
        return engine.step(StepPlan(0, (piece,))).duration_s

    step_s(0, _CONTEXT)
    passes = [[step_s(_CONTEXT, rows) for rows in ROW_COUNTS] for _ in range(_PASSES)]
    return tuple(zip(ROW_COUNTS, map(statistics.median, zip(*passes, strict=True)), strict=True))
