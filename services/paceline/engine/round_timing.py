"""Times a ``RoundEngine``'s steps at start-up, so that it can price drafts from its first request."""

import math
import random
import time
from collections.abc import Sequence
from statistics import median

from paceline.common.types.params import SamplingParams
from paceline.engine.round_engine import BatchUpdate, RoundEngine
from paceline.engine.round_probe import PROMPT_TOKENS, ProbeSession, close_sessions, probe_step, random_prompt
from paceline.speculation.cost import CostCurve
from paceline.speculation.step_shape import StepProfile

BUDGET_S = 3.0  # the remaining timings are skipped once it is spent
BATCH_SIZES = (4, 8, 12, 16, 32)
RAGGED_BATCH_SIZE = 4
TIMED_STEPS = 3  # the fastest counts, since the first may compile a kernel
HEAD_STEPS = 8
ASSUMED_HEAD_SHARE = 0.05


def measure_profile(engine: RoundEngine, head_depth: int = 0, budget_s: float = BUDGET_S) -> StepProfile:
    """Time greedy steps of one request and of batches. ``head_depth`` is the most tokens that a head drafts."""
    deadline_s = time.monotonic() + budget_s
    width = engine.max_draft_tokens
    if PROMPT_TOKENS + 2 + TIMED_STEPS * (width + 1) > engine.info.context_length:
        return StepProfile()
    costs = _time_steps(engine, [0]) | _time_steps(engine, [width])
    head_share = ASSUMED_HEAD_SHARE
    if head_depth > 1 and time.monotonic() < deadline_s:
        shallow_s, deep_s = (_time_head(engine, depth) for depth in (1, head_depth))
        head_share = max(0.0, deep_s / shallow_s - 1) / (head_depth - 1)
    ragged: dict[int, float] = {}
    for size in BATCH_SIZES:
        if time.monotonic() < deadline_s:
            costs |= _time_steps(engine, [width] * size)
        if time.monotonic() < deadline_s and size == RAGGED_BATCH_SIZE:
            ragged = _time_steps(engine, [*[width] * (size - 1), width - 1])
    points = tuple(sorted(costs.items()))
    delays_s = [max(0.0, seconds - CostCurve(points).seconds(rows)) for rows, seconds in ragged.items()]
    return StepProfile(points, head_share, min(delays_s, default=math.inf))


def _open(engine: RoundEngine, count: int) -> list[ProbeSession]:
    params = SamplingParams(0.0, max_tokens=engine.info.context_length - PROMPT_TOKENS)
    return [ProbeSession(engine, params, random_prompt(engine, index)) for index in range(count)]


def _time_steps(engine: RoundEngine, widths: Sequence[int]) -> dict[int, float]:
    """Return the time by rows, if the batch fits. Drafts are random, since equal ones would share their experts."""
    rng = random.Random(0)  # noqa: S311
    sessions = _open(engine, len(widths))
    engine.update(BatchUpdate(grants=[session.grant() for session in sessions]))
    fits = sum(map(bool, probe_step(engine, sessions).tokens)) == len(sessions)
    costs: dict[int, float] = {}
    for _ in range(TIMED_STEPS if fits else 0):
        drafts = [rng.choices(range(engine.info.vocab_size), k=width) for width in widths]
        engine.update(BatchUpdate(grants=list(map(ProbeSession.grant, sessions, drafts))))
        step = probe_step(engine, sessions, lambda offers, _: [offer.num_tokens for offer in offers])
        if rows := step.num_decode_rows:
            costs[rows] = min(step.duration_s, costs.get(rows, step.duration_s))
    close_sessions(engine, sessions)
    return costs


def _time_head(engine: RoundEngine, depth: int) -> float:
    """A step's tokens are read before its head runs, so only steps that follow each other show its time."""
    [session] = _open(engine, 1)
    engine.update(BatchUpdate(grants=[session.grant(num_outputs=HEAD_STEPS)._replace(max_head_drafts=depth)]))
    steps = [probe_step(engine, [session], lambda offers, _: [0] * len(offers)) for _ in range(HEAD_STEPS)]
    close_sessions(engine, [session])
    return max(1e-6, median(step.duration_s for step in steps))
