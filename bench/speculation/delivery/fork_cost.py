"""What forking a sequence costs in the native engine on this machine."""

from __future__ import annotations

import time

from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import ForkingEngine, Slice, StepPlan
from paceline.engine.kv_cache.sizes import PAGE
from paceline.types.params import SamplingParams

_PARENT_TOKENS = 8 * PAGE + PAGE // 2
_NUM_FORKS = 64
_REPEATS = 10


def measure_fork_s(draft_model: str) -> float:
    """Return the shortest mean time to fork within a page and to free the fork."""
    engine = load_engine(EngineSpec(model=draft_model, preferred_weights="int8")).engine
    assert isinstance(engine, ForkingEngine)
    engine.reserve("parent", _PARENT_TOKENS)
    prefill = Slice("parent", 0, tuple(range(_PARENT_TOKENS)), 1, SamplingParams(0), _PARENT_TOKENS)
    engine.step(StepPlan(0, (prefill,)))
    times_s = []
    for _ in range(_REPEATS):
        started_s = time.perf_counter()
        for index in range(_NUM_FORKS):
            engine.fork("parent", str(index), _PARENT_TOKENS, _PARENT_TOKENS + 1)
        for index in range(_NUM_FORKS):
            engine.free(str(index))
        times_s.append((time.perf_counter() - started_s) / _NUM_FORKS)
    return min(times_s)
