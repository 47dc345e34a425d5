"""Repeats the steps of a served request on a standalone engine, to measure the overhead of serving."""

import os
import time
from itertools import pairwise
from typing import NamedTuple

from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import Engine, Slice, StepPlan

from bench.lib.usage import Usage, usage

GREEDY = SamplingParams(temperature=0)
STEP_TOKENS = VerifierConfig().step_tokens


class Replay(NamedTuple):
    seconds: float
    usage: Usage  # of this process


def step_plans(session_id: str, prompt: tuple[int, ...], output: tuple[int, ...]) -> list[StepPlan]:
    """Return the steps of plain decoding at batch size 1: the prefill chunks, then one decode step per token."""
    tokens = (prompt + output)[:-1]  # the last output token is never an input
    ends = [*range(STEP_TOKENS, len(prompt), STEP_TOKENS), *range(len(prompt), len(tokens) + 1)]
    slices = [
        Slice(session_id, start, tokens[start:end], int(end >= len(prompt)), GREEDY, len(prompt))
        for start, end in pairwise([0, *ends])
    ]
    return [StepPlan(number, (step_slice,)) for number, step_slice in enumerate(slices)]


def replay(engine: Engine, prompt: tuple[int, ...], output: tuple[int, ...]) -> Replay:
    """Run the steps that produce ``output`` by plain decoding. Call this on the engine's thread.

    Raises RuntimeError if the request does not fit in the KV cache.
    """
    steps = step_plans("replay", prompt, output)
    num_tokens = len(prompt) + len(output)
    if not engine.reserve("replay", num_tokens):
        raise RuntimeError(f"the request needs {num_tokens} tokens, but the KV cache holds {engine.info.kv_tokens}")
    before = usage([os.getpid()])
    started = time.perf_counter()
    for step in steps:
        engine.step(step)
    seconds = time.perf_counter() - started
    spent = usage([os.getpid()]) - before
    engine.free("replay")
    return Replay(seconds, spent)
