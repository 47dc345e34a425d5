"""The case that compares a replayed pair with ideal drafting inside the engine."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial

from bench.lib import stats
from bench.lib.checkout import BASELINE, THIS, checkouts_to_compare
from bench.serving.pace.clusters import Endpoint, listening_pids, replay_workers_of, router_for
from bench.serving.pace.fake import QUICK_TOKENS, STEP_S
from bench.serving.pace.samples import Load, Sample, judge, judge_ratio, measure_in_turn, take_sample
from bench.speculation.pair import workload
from bench.speculation.replay.engine import Curve, expected_output, prompt_of
from bench.speculation.replay.recording import Position, Recording, load_recording, recording_file

DRAFT_STEP_S = 0.0015
PROMPTS_PER_KIND = 1
MAX_K = 64
MIN_RATIOS = {1: 1.0, 16: 0.85}  # by concurrency
MIN_BASELINE_RATIOS = {1: 1.1, 16: 1.2}


def in_engine_s(output: Sequence[Position], k: int) -> float:
    """Return the time for one output if each round takes ``k`` draft steps and a target step, and nothing else.

    Step times do not depend on the rows, so this holds at any concurrency. The draft model's prefill is free.
    """
    seconds, position = STEP_S, 1  # the target's prefill yields the first token
    while position < len(output):
        drafts = output[position : min(position + k, len(output) - 1)]
        position += 1 + next((index for index, draft in enumerate(drafts) if draft.rank), len(drafts))
        seconds += STEP_S + len(drafts) * DRAFT_STEP_S
    return seconds


def best_in_engine(recording: Recording) -> tuple[float, int]:
    """Return the shortest time for all outputs, one after another, and the K that gives it."""
    return min((sum(in_engine_s(output, k) for output in recording), k) for k in range(MAX_K + 1))


def _flat(step_s: float) -> Curve:
    return (1, step_s), (4096, step_s)


async def measure(arguments: Namespace) -> bool:
    prompts = workload.load(workload.HELD_OUT, PROMPTS_PER_KIND)
    path = await asyncio.to_thread(recording_file, arguments.model, arguments.draft_model, prompts)
    recording = [output[: QUICK_TOKENS if arguments.quick else None] for output in load_recording(path)]
    expected = {prompt_of(i): tuple(expected_output(recording, i, len(output))) for i, output in enumerate(recording)}
    requests = [
        {"prompt": prompt, "max_tokens": len(output), "temperature": 0, "seed": index}
        for index, (prompt, output) in enumerate(expected.items())
    ]
    best_s, best_k = best_in_engine(recording)
    num_tokens = sum(map(len, recording))
    print(f"SIMULATED step times; {arguments.model} with {arguments.draft_model}")
    print(f"each client requests all {len(recording)} recorded outputs ({num_tokens} tokens), one after another")
    speedup = num_tokens * STEP_S / best_s
    print(f"in-engine drafting (computed): K = {best_k}, {speedup:.2f} times as fast as plain decoding")
    met = identical = True

    async def checked(endpoint: Endpoint, load: Load, streamed: bool) -> Sample:
        nonlocal identical
        sample = await take_sample(endpoint, load, streamed)
        identical &= sample.outputs == [expected[request["prompt"]] for client in load for request in client]
        return sample

    async with AsyncExitStack() as stack:
        settings = {}
        for side, checkout in checkouts_to_compare(arguments.against).items():
            workers = stack.enter_context(replay_workers_of(checkout, path, (_flat(STEP_S), _flat(DRAFT_STEP_S))))
            endpoint = await stack.enter_async_context(router_for(workers, listening_pids(workers), {}, checkout))
            settings[side] = partial(checked, endpoint)
        for concurrency, bar in MIN_RATIOS.items():
            label = f"concurrency {concurrency}, tokens/s, this / in-engine drafting"
            starts = [client % len(requests) for client in range(concurrency)]
            load = [requests[start:] + requests[:start] for start in starts]
            for setting in settings.values():
                await setting([client[:1] for client in load], streamed=False)  # warm-up
            loads = [load] * (arguments.repeats + 1)
            figures = await measure_in_turn(label, settings, loads, lambda ours: best_s / ours.seconds)
            met &= judge(label, figures[THIS], bar)
            if arguments.against:
                label = f"concurrency {concurrency}, tokens/s, this / baseline"
                met &= judge_ratio(label, figures[THIS], figures[BASELINE], MIN_BASELINE_RATIOS[concurrency])
    return stats.bars({"all outputs equal the recording": identical}) and met
