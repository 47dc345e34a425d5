"""The memory tier: integrity, budget and quotas."""

from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.prefix_cache.memory import MemoryTier

BUDGET, QUOTA = 60, 35
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["keep", "fetch", "drop"]),
        st.sampled_from(["ann", "bob", "cid"]),
        st.lists(st.sampled_from("xy"), min_size=1, max_size=5).map("".join),
    ),
    max_size=40,
)


def content(key: bytes) -> bytes:
    return key * 3


@settings(deadline=None)
@given(STEPS)
def test_stored_records_are_intact_and_within_limits(steps: list[tuple[str, str, str]]) -> None:
    memory = MemoryTier(BUDGET, quota=lambda owner: QUOTA if owner == "ann" else None)
    seen = set()
    for what, owner, prompt in steps:
        chain = [f"{owner[0]}{prompt[:end]}".encode() for end in range(1, len(prompt) + 1)]
        if what == "keep":
            for parent, key in zip((None, *chain), chain, strict=False):
                there = memory.put(key, (key, memoryview(key * 2)), parent, owner=owner)
                assert there == (memory.match_prefix([key]) == 1)
        elif what == "fetch":
            found = memory.fetch(chain)
            assert found == [content(key) if memory.match_prefix([key]) else None for key in chain]
            assert None not in found[: memory.match_prefix(chain)]
        else:
            memory.delete(chain[-1:])
            assert memory.match_prefix(chain) < len(chain)
        seen.update(chain)
        here = [key for key in seen if memory.match_prefix([key])]
        assert memory.size == sum(map(len, map(content, here))) <= BUDGET
        assert all(len(key) == 2 or memory.match_prefix([key[:-1]]) for key in here)
        for name, account in memory.owners.items():
            assert account.bytes == sum(len(content(key)) for key in here if key.startswith(name[:1].encode()))
            assert account.bytes <= (QUOTA if name == "ann" else BUDGET)


def test_a_record_is_copied_unless_it_is_a_single_bytes_object() -> None:
    memory, buffer, whole = MemoryTier(100), bytearray(b"state"), b"taken over"
    assert memory.put(b"1", (b"head", memoryview(buffer)), None)
    assert memory.put(b"2", (whole,), b"1")
    buffer[:] = b"other"
    first, second = memory.fetch([b"1", b"2"])
    assert first == b"headstate"
    assert second is whole


def test_records_are_counted_by_outcome_and_owner() -> None:
    memory = MemoryTier(100, quota=lambda _: 50)
    assert [memory.put(bytes([n]), (bytes(20),), None, owner="ann") for n in range(3)] == [True] * 3
    assert not memory.put(b"child", (bytes(20),), b"unknown", owner="ann")
    assert memory.put(b"b", (bytes(20),), None, owner="bob")
    memory.fetch([bytes([2]), b"b", b"c"])
    assert memory.use([b"b", b"c"]) == [bytes(20), None]  # neither hit nor miss
    counts = memory.counts
    assert (counts.kept, counts.refused, counts.evicted, counts.hits, counts.misses) == (4, 1, 1, 2, 1)
    assert {name: owner.bytes for name, owner in memory.owners.items()} == {"ann": 40, "bob": 20}


def test_an_owner_over_quota_evicts_its_own_records_and_the_callback_runs() -> None:
    memory, gone = MemoryTier(100, quota=lambda owner: 40 if owner == "ann" else None), []
    memory.evicted = lambda key, record, parent: gone.append((key, len(record), parent))
    assert memory.put(b"b1", (bytes(20),), None, owner="bob")
    for number, parent in ((1, None), (2, b"a1"), (3, None)):
        assert memory.put(b"a%d" % number, (bytes(20),), parent, owner="ann")
    assert gone == [(b"a2", 20, b"a1")]
    memory.delete([b"a1"])
    assert len(gone) == 1, "what is dropped doesn't make room"
    assert memory.match_prefix([b"b1"]) == 1
