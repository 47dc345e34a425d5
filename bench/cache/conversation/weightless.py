"""Runs requests through the engine's page tables without a model, so that a large model's shapes take seconds."""

from collections.abc import Callable, Sequence

from paceline.common.types.params import SamplingParams
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.capacity import KvBudget
from paceline.engine.kv_cache.pages import BlockTable, KvRequest
from paceline.engine.kv_cache.plan import KvDemand, plan_cache

from bench.cache.conversation.published import CONFIGS, STEP_TOKENS, costs_of

SESSION = "request"
_SAMPLING = SamplingParams()


def table_for(name: str, budget_bytes: int) -> BlockTable:
    demand = KvDemand(CONFIGS[name]["max_position_embeddings"])
    plan = plan_cache(costs_of(name), demand, KvBudget(fraction=1), budget_bytes, on_host=True)
    return BlockTable(plan.tokens, states=plan.states, windows=plan.windows)


def serve(
    table: BlockTable,
    prompt: Sequence[int],
    answer: Sequence[int] = (),
    on_step: Callable[[int, int], None] = lambda start, end: None,
) -> int:
    """Prefill in chunks and decode, as a verifier does. Returns the number of cached tokens."""
    tokens = (*prompt, *answer)
    allocation = table.admit(KvRequest(SESSION, prompt, len(tokens)), b"tenant")
    assert allocation is not None
    start = allocation.reused
    while start < len(tokens):
        end = max(start + 1, min(start + STEP_TOKENS, len(prompt)))
        plan = StepPlan(0, (Slice(SESSION, start, tokens[start:end], 1, _SAMPLING, len(prompt)),))
        table.begin(plan)
        on_step(start, end)
        table.commit(plan)
        table.publish(SESSION, tokens, end)
        start = end
    table.free(SESSION)
    return allocation.reused
