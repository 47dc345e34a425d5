"""The steps of a served answer once more, by an engine without any service around it."""

from __future__ import annotations

import os
import time
from itertools import pairwise
from typing import NamedTuple

from paceline.config.verifier import VerifierConfig
from paceline.engine.interface import Engine, Slice, StepPlan
from paceline.types.params import SamplingParams

from bench.lib.usage import Usage, usage

GREEDY = SamplingParams(temperature=0)
STEP_TOKENS = VerifierConfig().step_tokens


class Replay(NamedTuple):
    """What it took."""

    seconds: float
    usage: Usage  # of this process


def plans(session_id: str, prompt: tuple[int, ...], answer: tuple[int, ...]) -> list[StepPlan]:
    """Those of a plain answer that a target alone with it makes: its prompt's, then one of one row per token."""
    tokens = (prompt + answer)[:-1]  # the last one is never fed
    ends = [*range(STEP_TOKENS, len(prompt), STEP_TOKENS), *range(len(prompt), len(tokens) + 1)]
    pieces = [
        Slice(session_id, start, tokens[start:end], int(end >= len(prompt)), GREEDY, len(prompt))
        for start, end in pairwise([0, *ends])
    ]
    return [StepPlan(number, (piece,)) for number, piece in enumerate(pieces)]


def replay(engine: Engine, prompt: tuple[int, ...], answer: tuple[int, ...]) -> Replay:
    """Run the steps of a plain answer one after the other, in the engine's thread.

    Raises RuntimeError if the engine has no room for it.
    """
    steps, tokens = plans("replay", prompt, answer), len(prompt) + len(answer)
    if not engine.reserve("replay", tokens):
        raise RuntimeError(f"expected an answer within the engine's {engine.info.kv_tokens} tokens, got {tokens}")
    before, started = usage([os.getpid()]), time.perf_counter()
    for step in steps:
        engine.step(step)
    seconds, spent = time.perf_counter() - started, usage([os.getpid()]) - before
    engine.free("replay")
    return Replay(seconds, spent)
