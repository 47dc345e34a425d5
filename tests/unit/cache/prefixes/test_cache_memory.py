"""The memory tier: integrity, budget and quotas."""

import mmap

from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.cache.prefixes.arena import Arena
from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.record import PAGE_BYTES, Link, Record, footprint

BUDGET, QUOTA = 12 * PAGE_BYTES, 7 * PAGE_BYTES
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["keep", "fetch", "drop"]),
        st.sampled_from(["ann", "bob", "cid"]),
        st.lists(st.sampled_from("xy"), min_size=1, max_size=5).map("".join),
    ),
    max_size=40,
)


def content(key: bytes) -> bytes:
    return key * (PAGE_BYTES // 3)


def keep(memory: MemoryTier, key: bytes, parent: bytes | None = None, owner: str = "", payload: bytes = b"") -> bool:
    link = Link(key, parent, len(payload))
    record = memory.allocate(link)
    assert record is not None
    record.payload[:] = payload
    record.is_filled = True
    return memory.put(link, record, owner)


def in_arena(num_pages: int, arena_pages: int) -> MemoryTier:
    return MemoryTier(num_pages * PAGE_BYTES, Arena(mmap.mmap(-1, arena_pages * PAGE_BYTES)))


@settings(deadline=None)
@given(STEPS)
def test_stored_records_are_intact_and_within_limits(steps: list[tuple[str, str, str]]) -> None:
    arena = Arena(mmap.mmap(-1, BUDGET + PAGE_BYTES))  # so small that allocations evict too
    memory = MemoryTier(BUDGET, arena, quota=lambda owner: QUOTA if owner == "ann" else None)
    for what, owner, prompt in steps:
        chain = [f"{owner[0]}{prompt[:end]}".encode() for end in range(1, len(prompt) + 1)]
        if what == "keep":
            for parent, key in zip((None, *chain), chain, strict=False):
                assert keep(memory, key, parent, owner, content(key)) == (key in memory)
        elif what == "fetch":
            memory.use(chain)
        else:
            memory.delete(chain[-1:])
            assert chain[-1] not in memory
        sizes = {key: footprint(len(content(key))) for key in memory.keys()}  # noqa: SIM118
        assert all(bytes(memory.get(key).payload) == content(key) for key in sizes)
        assert memory.size == sum(sizes.values()) <= BUDGET
        assert all(len(key) == 2 or key[:-1] in memory for key in sizes)
        for name, account in memory.owners.items():
            assert account.bytes == sum(size for key, size in sizes.items() if key.startswith(name[:1].encode()))
            assert account.bytes <= (QUOTA if name == "ann" else BUDGET)


def test_a_record_is_kept_in_place_and_found_only_once_it_is_filled() -> None:
    memory, link = MemoryTier(BUDGET), Link(b"1", None, 5)
    record = memory.allocate(link)
    assert memory.put(link, record)
    assert (b"1" in memory, memory.get(b"1")) == (True, None)
    record.is_filled = True
    assert memory.get(b"1") is record


def test_a_failed_copy_does_not_discard_the_record_that_replaced_it() -> None:
    memory, link, failed = MemoryTier(BUDGET), Link(b"1", None, 0), Record(b"1", 0)
    assert memory.put(link, failed)
    assert keep(memory, b"2", b"1")
    memory.discard([failed])
    assert not memory.keys()
    assert keep(memory, b"1")
    memory.discard([failed])
    assert b"1" in memory


def test_records_are_counted_by_outcome_and_owner() -> None:
    memory = MemoryTier(5 * PAGE_BYTES, quota=lambda _: 5 * PAGE_BYTES // 2)
    assert [keep(memory, bytes([n]), owner="ann") for n in range(3)] == [True] * 3
    assert not keep(memory, b"child", b"unknown", "ann")
    assert keep(memory, b"b", owner="bob")
    memory.use([b"b", b"c"])  # neither hit nor miss
    counts = memory.counts
    assert (counts.kept, counts.refused, counts.evicted, counts.hits, counts.misses) == (4, 1, 1, 0, 0)
    assert {name: owner.bytes for name, owner in memory.owners.items()} == {"ann": 2 * PAGE_BYTES, "bob": PAGE_BYTES}


def test_an_owner_over_quota_evicts_its_own_records_and_the_callback_runs() -> None:
    memory, gone = MemoryTier(5 * PAGE_BYTES, quota=lambda owner: 2 * PAGE_BYTES if owner == "ann" else None), []
    memory.evicted = lambda record: gone.append(record.key)
    assert keep(memory, b"b1", owner="bob")
    for number, parent in ((1, None), (2, b"a1"), (3, None)):
        assert keep(memory, b"a%d" % number, parent, "ann")
    assert gone == [b"a2"]
    memory.delete([b"a1"])
    assert len(gone) == 1, "what is dropped doesn't make room"
    assert b"b1" in memory


def test_transfers_evict_only_once_they_hold_the_spare_memory() -> None:
    memory, link = in_arena(3, arena_pages=4), Link(b"moving", None, 0)
    assert all(keep(memory, key) for key in (b"1", b"2", b"3"))
    held = [memory.allocate(link)]
    assert list(memory.keys()) == [b"1", b"2", b"3"]
    held.append(memory.allocate(link))
    assert list(memory.keys()) == [b"2", b"3"]
    held += [memory.allocate(link) for _ in range(3)]
    assert [record is not None for record in held] == [True] * 4 + [False]


def test_an_evicted_record_stays_intact_for_the_transfer_that_holds_it() -> None:
    memory = in_arena(1, arena_pages=3)
    keep(memory, b"1", payload=b"first")
    payload = memory.get(b"1").payload
    for number in range(10):
        assert keep(memory, b"other %d" % number, payload=b"other")
    assert (b"1" in memory, payload) == (False, b"first")
