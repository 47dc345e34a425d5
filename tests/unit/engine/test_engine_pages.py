"""Page allocation, prefix sharing, eviction and plan validation."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.pages import BlockTable, KvRequest
from paceline.engine.kv_cache.prefix import hash_pages, make_salt
from paceline.engine.kv_cache.sizes import PAGE

SALT = make_salt("class", "tenant", page=PAGE)
TEXT = tuple(range(100, 100 + 5 * PAGE))


def plan(*slices: tuple[str, int, int]) -> StepPlan:
    return StepPlan(
        0,
        tuple(
            Slice(session, start, (1,) * count, samples=0, sampling=SamplingParams(), prompt_len=1)
            for session, start, count in slices
        ),
    )


def idle_tokens(table: BlockTable) -> int:
    return table._index.idle * PAGE


def admit(table: BlockTable, session: str, tokens: tuple[int, ...], **changes: object) -> int | None:
    """Admit a session with space for one more token. Returns the number of cached tokens."""
    salt = changes.pop("salt", SALT)
    assert isinstance(salt, bytes)
    request = KvRequest(session, tokens, **{"max_len": len(tokens) + 1, **changes})  # type: ignore[arg-type]
    admission = table.admit(request, salt)
    table.check_integrity()
    return None if admission is None else admission.reused


def compute(table: BlockTable, session: str, tokens: tuple[int, ...], **changes: object) -> int:
    """Admit, prefill and publish a session. Returns the number of cached tokens."""
    reused = admit(table, session, tokens, **changes)
    assert reused is not None
    step = plan((session, reused, len(tokens) - reused))
    table.begin(step)
    table.commit(step)
    table.publish(session, tokens, len(tokens))
    table.check_integrity()
    return reused


def test_reserving_is_bounded_and_freeing_gives_back() -> None:
    table = BlockTable(5 * PAGE + 7)
    assert table.tokens == 5 * PAGE
    assert table.reserve("a", 3 * PAGE) is not None
    assert table.reserve("b", 2 * PAGE + 1) is None
    assert table.reserve("b", 2 * PAGE) is not None
    assert table.free_tokens == 0
    table.free("a")
    table.free("nobody")
    assert table.free_tokens == 3 * PAGE
    table.check_integrity()


def test_reserving_again_keeps_the_state_and_grows() -> None:
    table = BlockTable(4 * PAGE)
    table.reserve("a", 10)
    table.begin(plan(("a", 0, 10)))
    table.commit(plan(("a", 0, 10)))
    assert table.reserve("a", 5) == []
    fresh = table.reserve("a", PAGE + 1)
    assert fresh is not None
    assert len(fresh) == 1
    assert table.session_pages("a").length == 10
    assert table.reserve("a", 5 * PAGE) is None  # a refusal changes nothing
    assert table.session_pages("a").reserved == PAGE + 1


@pytest.mark.parametrize(
    ("bad", "message"),
    [
        (plan(("nobody", 0, 1)), "not reserved"),
        (plan(("a", 4, 1)), "start 4, holds 3"),
        (plan(("a", 3, 18)), "end 21, reserved 20"),
        (plan(("a", 0, 1), ("a", 1, 1)), "twice"),
        (plan(), "at least one slice"),
        (plan(("shares", 15, 3)), "start 15, published 16"),
    ],
)
def test_invalid_plans_fail_an_assertion(bad: StepPlan, message: str) -> None:
    table = BlockTable(128)
    table.reserve("a", 20)
    compute(table, "shares", TEXT[:18])
    table.begin(plan(("a", 0, 3)))
    table.commit(plan(("a", 0, 3)))
    with pytest.raises(AssertionError, match=message):
        table.begin(bad)
    assert table.session_pages("a").length == 3


def test_a_failed_step_restores_the_earlier_state() -> None:
    table = BlockTable(64)
    table.reserve("a", 20)
    table.commit(plan(("a", 0, 12)))
    table.begin(plan(("a", 8, 2)))  # and then the forward pass raises
    assert table.session_pages("a").length == 8


@given(st.lists(st.tuples(st.sampled_from("abcd"), st.integers(0, 120)), max_size=40))
def test_pages_always_add_up(moves: list[tuple[str, int]]) -> None:
    table = BlockTable(200)
    for session, size in moves:
        if size:
            table.reserve(session, size)
        else:
            table.free(session)
        table.check_integrity()


def test_a_prefix_is_shared_while_in_use_and_after_release() -> None:
    table = BlockTable(20 * PAGE)
    assert compute(table, "a", TEXT[:40]) == 0
    assert compute(table, "b", TEXT[:40]) == 32
    assert table.session_pages("a").pages[:2] == table.session_pages("b").pages[:2]
    assert table.session_pages("a").pages[2] != table.session_pages("b").pages[2]
    assert table.free_tokens == 16 * PAGE
    table.free("a")
    table.free("b")
    assert (table.free_tokens, idle_tokens(table)) == (20 * PAGE, 2 * PAGE)
    assert admit(table, "c", (*TEXT[:16], 1, 2, 3)) == 16
    assert admit(table, "d", (1, *TEXT[1:40])) == 0


def test_the_last_token_is_always_computed() -> None:
    table = BlockTable(20 * PAGE)
    compute(table, "a", TEXT[:32])
    assert admit(table, "b", TEXT[:32]) == 16
    assert admit(table, "c", TEXT[:33]) == 32


def test_unpublished_pages_are_not_shared() -> None:
    table = BlockTable(20 * PAGE)
    assert admit(table, "a", TEXT[:40], max_len=60) == 0
    table.commit(plan(("a", 0, 40)))
    assert admit(table, "b", TEXT[:40]) == 0
    assert table.publish("a", TEXT[:31], 31) == 1  # a draft token may stand at position 31
    assert table.publish("a", TEXT[:31], 31) == 0
    assert admit(table, "c", TEXT[:40]) == 16


@pytest.mark.parametrize(
    "changes",
    [{"salt": make_salt("class", "other", page=PAGE)}, {"salt": make_salt("b", "tenant", page=PAGE)}, {"share": False}],
)
def test_other_tenants_numerics_classes_and_opt_outs_do_not_share(changes: dict[str, object]) -> None:
    table = BlockTable(20 * PAGE)
    compute(table, "a", TEXT[:40])
    assert admit(table, "b", TEXT[:40], **changes) == 0


def test_page_hashes_cover_the_whole_prefix() -> None:
    def found(*tokens: int) -> list[bytes]:
        return list(hash_pages(SALT, tokens, page=2))

    assert len(found(1, 2, 3, 4, 5)) == 2
    assert found(1, 2, 3, 4)[0] == found(1, 2, 9, 9)[0]
    assert len({found(1, 2, 3, 4)[1], found(9, 2, 3, 4)[1], found(3, 4)[0], found(1, 2)[0]}) == 4


def test_eviction_is_least_recently_used_first_and_tails_before_heads() -> None:
    table = BlockTable(6 * PAGE)
    old, new = TEXT[:33], tuple(reversed(TEXT))[:33]
    compute(table, "old", old, max_len=33)
    compute(table, "new", new, max_len=33)
    assert table.free_tokens == 0
    table.free("old")
    table.free("new")
    assert idle_tokens(table) == 4 * PAGE
    assert table.reserve("b", 3 * PAGE) is not None  # two free pages and one of the old session's
    table.check_integrity()
    assert idle_tokens(table) == 3 * PAGE
    assert admit(table, "again", old, max_len=33) == 16  # its second page was evicted; now the new session's are
    table.free("b")
    assert admit(table, "other", new) == 0


def test_held_pages_are_never_evicted() -> None:
    table = BlockTable(4 * PAGE)
    compute(table, "a", TEXT[:32], max_len=32)
    assert table.reserve("b", 2 * PAGE) is not None
    assert table.reserve("c", 1) is None
    assert admit(table, "c", (7,) * 5) is None
    assert admit(table, "c", TEXT[:20]) is None  # one page is cached, but the second does not fit
    table.free("b")
    assert admit(table, "c", TEXT[:20]) == 16


def test_idle_pages_are_not_counted_twice() -> None:
    table = BlockTable(4 * PAGE)
    compute(table, "a", TEXT[:33])
    table.free("a")
    assert (table.free_tokens, idle_tokens(table)) == (4 * PAGE, 2 * PAGE)
    assert (
        admit(table, "b", TEXT[:33], max_len=4 * PAGE + 1) is None
    )  # two cached pages; needs three more, two are free
    assert admit(table, "b", TEXT[:33], max_len=4 * PAGE) == 32


def test_sharing_admits_more_sessions() -> None:
    table = BlockTable(6 * PAGE)
    compute(table, "a", TEXT[:64], max_len=80)
    assert admit(table, "b", (*TEXT[:64], 1), max_len=80) == 64
    assert admit(table, "c", (*TEXT[:64], 2), max_len=80) is None


def test_admission_leaves_the_headroom_free() -> None:
    table = BlockTable(6 * PAGE)
    compute(table, "a", TEXT[:32], max_len=32)
    assert admit(table, "b", TEXT[:33], max_len=40, headroom=3 * PAGE + 1) is None
    assert admit(table, "b", TEXT[:33], max_len=40, headroom=3 * PAGE) == 32
    assert table.reserve("a", 5 * PAGE) is not None
    table.check_integrity()


def test_a_preempted_session_reuses_its_unevicted_pages() -> None:
    table = BlockTable(5 * PAGE)
    compute(table, "a", TEXT[:64], max_len=80)
    table.free("a")
    assert table.reserve("b", 2 * PAGE) is not None  # the free page, and the end of what a had computed
    assert admit(table, "a", TEXT[:64], max_len=64) is None
    table.free("b")
    assert admit(table, "a", TEXT[:64], max_len=64) == 48


def test_freeing_without_keep_removes_pages_from_the_prefix_cache() -> None:
    table = BlockTable(20 * PAGE)
    compute(table, "a", TEXT[:40])
    compute(table, "b", TEXT[:40])
    table.free("a", keep=False)
    table.check_integrity()
    assert admit(table, "c", TEXT[:40]) == 0
    table.free("b")
    assert idle_tokens(table) == 0
    table.check_integrity()


def test_the_same_text_computed_twice_is_found_once() -> None:
    table = BlockTable(20 * PAGE)
    for session in "ab":
        assert admit(table, session, TEXT[:40]) == 0
        table.commit(plan((session, 0, 40)))
    for session in "ab":
        assert table.publish(session, TEXT[:40], 40) == 2
        table.check_integrity()
    assert admit(table, "c", TEXT[:40]) == 32
    assert table.session_pages("c").pages[:2] == table.session_pages("a").pages[:2]
    for session in "abc":
        table.free(session)
    assert idle_tokens(table) == 2 * PAGE
    table.check_integrity()
