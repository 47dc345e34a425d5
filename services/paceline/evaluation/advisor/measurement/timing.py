"""Times the steps of a target or a drafter on this machine, at the context lengths of the workload.

Shapes are timed in interleaved passes. The median counts rather than the minimum, because serving sees typical steps.
"""

import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from paceline.common.types.errors import InvalidRequest
from paceline.drafters.interface import FEATURE_BYTES, Drafter, DraftRequest, FeatureDrafter, Features
from paceline.drafters.model import ModelDrafter
from paceline.engine.interface import Engine, Slice, StepPlan
from paceline.evaluation.advisor.measurement.prefill import GREEDY, max_length, prefill
from paceline.evaluation.advisor.measurement.scoring import open_session
from paceline.evaluation.advisor.recording import MAX_DRAFT_TOKENS, Exchange
from paceline.evaluation.advisor.step_times import StepTimes
from paceline.evaluation.advisor.workload import traffic_weights

MIN_PASSES = 3
MAX_PASSES = 15
BUDGET_S = 2.0  # for the passes beyond the minimum
NUM_TEXTS = 8  # further sessions share these texts' KV pages, which saves their prefill
PREFILL_ROWS = 128
# Kernels compute rows in blocks, so the times of a few rows do not lie on a line.
TARGET_ROWS = (1, 2, 3, 4, 5, 6, 8, 9, 12, 16, 24, 32, 64)
DRAFT_SESSIONS = (1, 2, 4, 8, 16, 32)
_BATCHED_ROWS = (1, 4)  # per session, in the steps that show the cost of a session
_DRAFT_STEPS = 3
_PREFILL = 0  # the key of the prefill among the shapes


def time_target(engine: Engine, exchanges: Sequence[Exchange]) -> StepTimes:
    contexts = _typical_contexts(exchanges, max_length(engine) - PREFILL_ROWS)
    sessions = {}
    for index, tokens in enumerate(contexts):
        session_id = f"timing-{index}"
        if prefill(engine, session_id, tokens, len(tokens) + PREFILL_ROWS):
            sessions[session_id] = tokens

    # A shape is a number of sessions and the rows of each.
    count = len(sessions)
    shapes = {(1, rows) for rows in TARGET_ROWS} | {(count, rows) for rows in _BATCHED_ROWS}
    steps = {shape: partial(_step_s, engine, sessions, *shape) for shape in sorted(shapes)}
    steps[1, _PREFILL] = partial(_step_s, engine, sessions, 1, PREFILL_ROWS, is_sampled=False)
    seconds, noise = _time_shapes(steps)
    for session_id in sessions:
        engine.free(session_id)

    points = tuple((rows, seconds[1, rows]) for rows in TARGET_ROWS)
    alone = StepTimes(points, noise=noise)
    # What a batch takes beyond the same rows in one session is the cost of its further sessions.
    extra_s = statistics.fmean(seconds[count, rows] - alone.seconds(count * rows) for rows in _BATCHED_ROWS)
    session_s = max(0.0, extra_s) / max(1, count - 1)
    return _with_prefill(replace(alone, session_s=session_s), seconds[1, _PREFILL])


def time_draft_model(engine: Engine, exchanges: Sequence[Exchange]) -> StepTimes:
    """Time the drafter rather than its engine, so that its bookkeeping and its low-overhead step both count."""
    contexts = _typical_contexts(exchanges, max_length(engine) - PREFILL_ROWS, engine.info.vocab_size)
    for tokens in contexts:  # into the prefix cache
        if prefill(engine, "timing", tokens, len(tokens)):
            engine.free("timing")
    drafter = ModelDrafter(engine)
    requests = _open_sessions(drafter, contexts, _DRAFT_STEPS)
    drafter.propose(requests)

    def prefill_s() -> float:
        sessions = {"timing": contexts[0]}
        drafter_fits = prefill(engine, "timing", contexts[0], len(contexts[0]) + PREFILL_ROWS)
        seconds = _step_s(engine, sessions, 1, PREFILL_ROWS, is_sampled=False) if drafter_fits else 0.0
        engine.free("timing")
        return seconds

    return _time_drafts(lambda count: _propose_s(drafter, requests[:count]) / _DRAFT_STEPS, prefill_s)


def time_block_drafter(drafter: FeatureDrafter, exchanges: Sequence[Exchange], max_len: int) -> StepTimes:
    """A step drafts a block for each session, and a prefill row is a position whose features are appended."""
    requests = _open_sessions(drafter, _typical_contexts(exchanges, max_len), MAX_DRAFT_TOKENS)

    def feed_s(session_id: str, count: int) -> float:
        num_bytes = count * drafter.feature_width * FEATURE_BYTES["bfloat16"]
        features = Features(session_id, 0, count, bytes(num_bytes))
        started_s = time.perf_counter()
        drafter.feed([features])
        return time.perf_counter() - started_s

    def prefill_s() -> float:
        tokens = (0,) * (PREFILL_ROWS + 1)  # the last token has no features yet
        open_session(drafter, "timing", Exchange("", tokens, GREEDY), len(tokens))
        return feed_s("timing", PREFILL_ROWS)

    for request in requests:
        feed_s(request.session_id, request.base_len - 1)
    return _time_drafts(lambda count: _propose_s(drafter, requests[:count]), prefill_s)


def _time_drafts(step_s: Callable[[int], float], prefill_s: Callable[[], float]) -> StepTimes:
    steps = {count: partial(step_s, count) for count in DRAFT_SESSIONS}
    seconds, noise = _time_shapes({_PREFILL: prefill_s, **steps})
    points = tuple((count, seconds[count]) for count in DRAFT_SESSIONS)
    return _with_prefill(StepTimes(points, noise=noise), seconds[_PREFILL])


def _typical_contexts(
    exchanges: Sequence[Exchange], max_len: int, vocab_size: int | None = None
) -> list[tuple[int, ...]]:
    """Return the NUM_TEXTS contexts closest to the mean length. A context is a prompt plus half of its output."""
    if max_len < 2:
        problem = f"timing needs a context of more than {PREFILL_ROWS + 1} tokens"
        raise InvalidRequest("model", problem=problem, hint="use a model with a longer context")
    texts = []
    for exchange in exchanges:
        length = len(exchange.prompt) + (len(exchange.output) + 1) // 2
        texts.append(exchange.tokens[: min(max_len, length)])
    mean_length = statistics.fmean(map(len, texts), traffic_weights(exchanges))
    texts.sort(key=lambda tokens: abs(len(tokens) - mean_length))
    chosen = [texts[index % len(texts)] for index in range(NUM_TEXTS)]
    if not vocab_size:
        return chosen
    # The tokens are the target's, and a draft model's vocabulary may be smaller.
    return [tuple(token % vocab_size for token in tokens) for tokens in chosen]


def _open_sessions(drafter: Drafter, contexts: Sequence[tuple[int, ...]], num_draft_tokens: int) -> list[DraftRequest]:
    requests = []
    for index in range(DRAFT_SESSIONS[-1]):
        tokens = contexts[index % len(contexts)]
        session_id = f"timing-{index}"
        exchange = Exchange("", tokens, replace(GREEDY, ignore_eos=True))
        open_session(drafter, session_id, exchange, len(tokens))
        requests.append(DraftRequest(session_id, len(tokens), num_draft_tokens))
    return requests


def _step_s(
    engine: Engine, sessions: Mapping[str, tuple[int, ...]], num_sessions: int, rows: int, *, is_sampled: bool = True
) -> float:
    num_samples = rows if is_sampled else 0
    slices = []
    for session_id, context in list(sessions.items())[:num_sessions]:
        # Real tokens, because the cost of a mixture of experts depends on how many experts they select.
        tokens = (context * rows)[-rows:]
        slices.append(Slice(session_id, len(context) - 1, tokens, num_samples, GREEDY, 1))
    return engine.step(StepPlan(0, tuple(slices))).duration_s


def _propose_s(drafter: Drafter, requests: Sequence[DraftRequest]) -> float:
    started_s = time.perf_counter()
    drafter.propose(requests)
    return time.perf_counter() - started_s


def _time_shapes[T](steps: Mapping[T, Callable[[], float]]) -> tuple[dict[T, float], float]:
    """Return the median step time of each batch shape, and the pooled standard deviation of the log step times."""
    deadline_s = time.monotonic() + BUDGET_S
    passes: list[dict[T, float]] = []
    while len(passes) < MIN_PASSES or (len(passes) < MAX_PASSES and time.monotonic() < deadline_s):
        passes.append({shape: step() for shape, step in steps.items()})
    samples = {shape: [seconds[shape] for seconds in passes] for shape in steps}
    variances = [statistics.variance(map(math.log, values)) for values in samples.values() if min(values) > 0]
    medians = {shape: statistics.median(values) for shape, values in samples.items()}
    return medians, math.sqrt(statistics.fmean(variances or [0.0]))


def _with_prefill(times: StepTimes, prefill_s: float) -> StepTimes:
    """Weigh a prefill row so that PREFILL_ROWS of them take the measured time, or else as much as sampled rows."""
    if prefill_s > 0:
        for rows in range(1, 4 * PREFILL_ROWS):
            if times.seconds(rows) >= prefill_s:
                return replace(times, prefill_weight=rows / PREFILL_ROWS)
    return replace(times, prefill_weight=1.0)
