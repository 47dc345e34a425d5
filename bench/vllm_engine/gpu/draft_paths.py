"""Times a draft model's step on its two paths: for a round that waits, and in a pass of drafting ahead."""

import statistics
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import NamedTuple

import numpy as np
from paceline.common.config.draft import DraftConfig
from paceline.common.types.errors import PacelineError
from paceline.common.types.params import SamplingParams
from paceline.draft.engines import load_draft_engine
from paceline.engine.chains import ChainBatch, ChainStepper
from paceline.engine.interface import RUNNERS_UP, DraftEngine, DraftLoop, DraftSequence, PagedEngine
from paceline.local.gpu.speedup import TYPICAL_CONTEXT_TOKENS
from paceline.local.spec import ClusterSpec, Configurations

from bench.lib import stats
from bench.vllm_engine.gpu.setups import NUM_DRAFT_TOKENS
from bench.vllm_engine.gpu.timing import SAMPLING

_PREFILL_CHUNK_TOKENS = 128
_TOKEN = 1


class StepSeconds(NamedTuple):
    requests: int  # as many as were asked for, or as the KV cache holds
    waiting: float
    ahead: float
    ahead_stepwise: float  # in passes of one step, where the host's and the device's times add up


def measure(spec: ClusterSpec, sizes: Sequence[int], repeats: int) -> None:
    """Load the draft model in a process of its own, whose end frees the GPU. Blocks."""
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        lines = process.submit(_load_and_time, Configurations(spec).draft, sizes, repeats).result()
    print("\n".join(lines), flush=True)


def _load_and_time(config: DraftConfig, sizes: Sequence[int], repeats: int) -> list[str]:
    try:
        engine, _ = load_draft_engine(config, print)
    except PacelineError as error:  # it cannot be pickled, and the cluster's start will raise it again
        return [f"draft step: not timed: {error}"]
    loop = engine.draft_loop() if isinstance(engine, DraftEngine) else None
    if loop is None:
        return ["draft step: not timed, since the native engine on a CPU has neither path"]
    context_tokens = min(TYPICAL_CONTEXT_TOKENS, engine.info.context_length - NUM_DRAFT_TOKENS)
    return [_describe(time_steps(engine, loop, size, context_tokens, repeats), context_tokens) for size in sizes]


def _describe(seconds: StepSeconds, context_tokens: int) -> str:
    return (
        f"draft step, {seconds.requests} top-p requests of {context_tokens} tokens, ms: "
        f"for a waiting round {1e3 * seconds.waiting:.2f}, drafting ahead {1e3 * seconds.ahead:.2f}, "
        f"drafting ahead one step at a time {1e3 * seconds.ahead_stepwise:.2f}"
    )


def time_steps(engine: PagedEngine, loop: DraftLoop, requests: int, context_tokens: int, repeats: int) -> StepSeconds:
    assert isinstance(loop, ChainStepper)
    seeds = [seed for seed in range(requests) if engine.reserve(str(seed), context_tokens + NUM_DRAFT_TOKENS)]
    sequences = [_prefilled(loop, seed, context_tokens) for seed in seeds]
    ones = np.ones(len(sequences), np.int64)

    def draft_ahead(steps: int) -> None:
        batch = ChainBatch(sequences, context_tokens * ones, ones, _TOKEN * ones, steps * ones, steps, RUNNERS_UP)
        loop.start(batch, time.perf_counter)()

    timings = stats.interleaved(
        repeats,
        lambda: loop.run(sequences, [NUM_DRAFT_TOKENS] * len(sequences)),
        lambda: draft_ahead(NUM_DRAFT_TOKENS),
        lambda: draft_ahead(1),
    )
    for sequence in sequences:
        engine.free(sequence.session_id)
    round_s, pass_s, step_s = map(statistics.median, timings)
    return StepSeconds(len(sequences), round_s / NUM_DRAFT_TOKENS, pass_s / NUM_DRAFT_TOKENS, step_s)


def _prefilled(loop: DraftLoop, seed: int, num_tokens: int) -> DraftSequence:
    sampling = SamplingParams(seed=seed, **SAMPLING["top-p"])

    def sequence(start: int, count: int) -> DraftSequence:
        return DraftSequence(str(seed), sampling, prompt_len=1, choice=0, start=start, pending=[_TOKEN] * count)

    for start in range(0, num_tokens, _PREFILL_CHUNK_TOKENS):
        loop.run([sequence(start, min(_PREFILL_CHUNK_TOKENS, num_tokens - start))], [1])
    return sequence(num_tokens, 1)
