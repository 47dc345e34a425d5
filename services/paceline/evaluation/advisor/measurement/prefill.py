"""Computes a text's KV cache in chunks, reusing the engine's prefix cache."""

from collections.abc import Iterator, Sequence

from paceline.common.types.params import SamplingParams
from paceline.engine.interface import Engine, Slice, SliceResult, StepPlan
from paceline.engine.kv_cache.pages import KvRequest

CHUNK_TOKENS = 256
GREEDY = SamplingParams(temperature=0.0)


def max_length(engine: Engine) -> int:
    """Return the most positions that one session can have."""
    return min(engine.info.context_length, engine.info.kv_tokens)


def run_step(engine: Engine, slices: Sequence[Slice]) -> list[SliceResult]:
    """Run a step, and raise the first error of any slice."""
    results = engine.step(StepPlan(0, tuple(slices))).by_slice()
    for result in results:
        if result.error is not None:
            raise result.error
    return results


def chunks(start: int, end: int) -> Iterator[tuple[int, int]]:
    return ((first, min(first + CHUNK_TOKENS, end)) for first in range(start, end, CHUNK_TOKENS))


def prefill(engine: Engine, session_id: str, tokens: Sequence[int], max_len: int) -> bool:
    """Open a session and compute all but its last token. Returns False if ``max_len`` positions do not fit."""
    num_cached = engine.admit(KvRequest(session_id, tokens, max_len))
    if num_cached is None:
        return False
    for start, end in chunks(num_cached, len(tokens) - 1):
        run_step(engine, [Slice(session_id, start, tuple(tokens[start:end]), 0, GREEDY, len(tokens))])
    engine.publish(session_id, tokens, len(tokens) - 1)
    return True
