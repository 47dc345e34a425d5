"""The token budget is respected and divided fairly, and no session starves."""

from hypothesis import given
from hypothesis import strategies as st
from paceline.speculation.cost import CostCurve
from paceline.verifier.native.schedule import (
    MAX_ITL_SLOWDOWN,
    MIN_PREFILL_CHUNK,
    PREFILL_RESERVE_DIVISOR,
    PrefillLimiter,
    RoundRobinQueue,
    TokenAllocation,
    schedule_step,
)

demands = st.lists(st.tuples(st.one_of(st.just(1), st.integers(1, 400)), st.integers(0, 16)), max_size=24)


def scheduled(
    *demand: tuple[int, int], token_budget: int, max_prefill_tokens: int | None = None
) -> list[tuple[int, int]]:
    allocations = [TokenAllocation(missing, wanted, arrival) for arrival, (missing, wanted) in enumerate(demand)]
    schedule_step(allocations, token_budget, max_prefill_tokens)
    return [(item.num_scheduled_tokens, item.num_scheduled_drafts) for item in allocations]


@given(demands, st.integers(2, 300))
def test_a_step_is_bounded_and_wastes_nothing(demand: list[tuple[int, int]], token_budget: int) -> None:
    allocations = [TokenAllocation(missing, wanted) for missing, wanted in demand]
    schedule_step(allocations, token_budget)
    used = sum(item.total_tokens for item in allocations)
    assert used <= token_budget
    for item in allocations:
        assert 0 <= item.num_scheduled_tokens <= item.num_uncomputed_tokens
        assert 0 <= item.num_scheduled_drafts <= item.num_draft_tokens
        assert item.num_scheduled_drafts == 0 or item.is_sampled
    if not any(
        item.num_uncomputed_tokens > 1 for item in allocations
    ):  # rows kept for catching up are the only ones left unused
        assert used == min(
            token_budget, sum(item.num_uncomputed_tokens + item.num_draft_tokens for item in allocations)
        )


@given(demands, st.integers(2, 300))
def test_prefills_always_get_their_reserved_budget(demand: list[tuple[int, int]], token_budget: int) -> None:
    allocations = [TokenAllocation(missing, wanted) for missing, wanted in demand]
    schedule_step(allocations, token_budget)
    missing = sum(item.num_uncomputed_tokens for item in allocations if item.num_uncomputed_tokens > 1)
    got = sum(item.num_scheduled_tokens for item in allocations if item.num_uncomputed_tokens > 1)
    assert got >= min(missing, max(1, token_budget // PREFILL_RESERVE_DIVISOR))


def test_decodes_come_first() -> None:
    assert scheduled((1, 3), (1000, 0), (1, 2), token_budget=64) == [(1, 3), (57, 0), (1, 2)]


def test_early_positions_of_all_go_before_late_positions_of_one() -> None:
    assert scheduled((1, 8), (1, 1), (1, 8), token_budget=8) == [(1, 2), (1, 1), (1, 2)]


def test_a_long_prompt_does_not_hold_up_short_ones() -> None:
    assert scheduled((10_000, 0), (20, 2), (30, 0), token_budget=128) == [(78, 0), (20, 0), (30, 0)]


def test_equal_prompts_are_computed_one_after_the_other() -> None:
    assert scheduled((100, 0), (100, 0), (100, 0), token_budget=40) == [(40, 0), (0, 0), (0, 0)]
    assert scheduled((20, 0), (100, 0), (100, 0), token_budget=40) == [(20, 0), (20, 0), (0, 0)]


def test_the_first_prompt_is_not_held_up_by_short_ones() -> None:
    assert scheduled((1000, 0), *[(10, 0)] * 9, token_budget=40)[:4] == [(20, 0), (10, 0), (10, 0), (0, 0)]


def test_prefills_respect_max_prefill_tokens() -> None:
    assert scheduled((1, 3), (1000, 0), (1000, 0), token_budget=256, max_prefill_tokens=24) == [(1, 3), (24, 0), (0, 0)]


def waiting(missing: int, arrival: int, kv_pool: dict[str, int]) -> TokenAllocation:
    """A round whose session needs KV space, and takes it from ``room``."""

    def admit(item: TokenAllocation) -> bool:
        if kv_pool["left"] < missing:
            return False
        kv_pool["left"] -= missing
        item.num_uncomputed_tokens = missing // 2  # the rest had been computed before
        return True

    return TokenAllocation(missing, 0, arrival, admit)


def test_waiting_sessions_are_admitted_only_when_scheduled() -> None:
    allocations, kv_pool = [waiting(30, arrival, {"left": 1000}) for arrival in range(4)], {"left": 1000}
    allocations = [waiting(30, arrival, kv_pool) for arrival in range(4)]
    schedule_step(allocations, 40)
    assert [item.num_scheduled_tokens for item in allocations] == [15, 15, 10, 0]
    assert kv_pool["left"] == 910, "the last one had no rows to hope for"


def test_no_session_overtakes_one_that_waits_for_kv_pages() -> None:
    kv_pool = {"left": 50}
    allocations = [TokenAllocation(30, 0, 1), waiting(60, 0, kv_pool), waiting(10, 2, kv_pool)]
    schedule_step(allocations, 100)
    assert [item.num_scheduled_tokens for item in allocations] == [30, 0, 0]


def test_the_prefill_limit_follows_measured_step_times() -> None:
    curve = ((1, 0.010), (8, 0.012), (64, 0.068))
    assert PrefillLimiter(CostCurve(curve)).max_prefill_tokens(0) is None, "nobody waits"
    limiter = PrefillLimiter(CostCurve(curve))
    first = limiter.max_prefill_tokens(8)
    assert first is not None
    assert 20 <= first <= 30, "24 ms more, at a millisecond a row"
    assert limiter.max_prefill_tokens(8, in_flight=True) == max(MIN_PREFILL_CHUNK, first // 2)
    for _ in range(40):
        limiter.observe(8, first, 0.012 + first * 0.002)  # the prompt is long: each row reads all before it
    later = limiter.max_prefill_tokens(8)
    assert later == MIN_PREFILL_CHUNK
    assert PrefillLimiter(CostCurve(curve), 0.1125).max_prefill_tokens(8) == 100
    assert MAX_ITL_SLOWDOWN <= 3


def test_an_empty_cost_curve_does_not_limit_prefills() -> None:
    assert PrefillLimiter(CostCurve()).max_prefill_tokens(8) is None


def test_the_last_chunk_carries_drafts_if_budget_is_left() -> None:
    assert scheduled((10, 5), token_budget=13) == [(10, 3)]


def test_the_queue_is_round_robin_between_routers_and_fifo_within() -> None:
    queue = RoundRobinQueue()
    for router, session in (("a", "a1"), ("a", "a2"), ("a", "a3"), ("b", "b1"), ("c", "c1"), ("c", "c2")):
        queue.push(router, session)
    assert queue.order() == ["a1", "b1", "c1", "a2", "c2", "a3"]
    queue.rotate()
    assert queue.order() == ["b1", "c1", "a1", "c2", "a2", "a3"]
    queue.remove("b", "b1")
    queue.remove("b", "b1")
    assert (len(queue), ("b", "b1") in queue, ("c", "c2") in queue) == (5, False, True)
    assert queue.order() == ["c1", "a1", "c2", "a2", "a3"]


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 60)), min_size=1, max_size=12), st.integers(2, 24))
def test_no_session_starves_under_continuous_decodes(sessions: list[tuple[int, int]], token_budget: int) -> None:
    """Rounds under way return at once; every prompt is through and everyone served within a bounded number of steps."""
    queue, missing = RoundRobinQueue(), {}
    for i, (router, prompt) in enumerate(sessions):
        queue.push(f"r{router}", f"{router}:{i}")
        missing[f"{router}:{i}"] = prompt
    last_served = dict.fromkeys(missing, 0)
    bound = 4 * len(sessions) + sum(missing.values())
    for step in range(1, bound + 1):
        order = queue.order()
        allocations = [TokenAllocation(missing[name], 2) for name in order]
        schedule_step(allocations, token_budget)
        queue.rotate()
        for name, item in zip(order, allocations, strict=True):
            if item.total_tokens:
                last_served[name] = step
                missing[name] = 1 if item.is_sampled else missing[name] - item.num_scheduled_tokens
                owner = f"r{name.split(':')[0]}"
                queue.remove(owner, name)
                queue.push(owner, name)
    assert set(missing.values()) == {1}
    assert bound - min(last_served.values()) <= 4 * len(sessions)
