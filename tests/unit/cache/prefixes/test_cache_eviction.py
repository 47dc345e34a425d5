"""The eviction policy: budget, parent invariant and scan resistance."""

from collections.abc import Iterator, Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.cache.prefixes.eviction import GHOST_BUDGET_FACTOR, PROTECTED_FRACTION, EvictionPolicy

BUDGET = 20
PROMPTS = st.lists(st.sampled_from("ab"), min_size=1, max_size=6).map("".join)


def blocks(prompt: str) -> list[bytes]:
    """Return a prompt's block keys, one per letter. Prompts with a common prefix share blocks."""
    return [prompt[:end].encode() for end in range(1, len(prompt) + 1)]


def before(key: bytes) -> bytes | None:
    return key[:-1] or None


def access(policy: EvictionPolicy | ReferencePolicy, keys: Sequence[bytes], size: int = 1) -> int:
    """Use the cached part of a chain, admit the rest, and return the number of hits."""
    hits = next((count for count, key in enumerate(keys) if key not in policy), len(keys))
    policy.use(keys[:hits])
    for parent, key in zip((None, *keys), keys, strict=False):
        policy.admit(key, size, parent)
    return hits


class ReferencePolicy:
    """A simple, slow reference implementation of the same rules."""

    def __init__(self, budget: int) -> None:
        self.budget = budget
        self.protected: list[bytes] = []  # in the order of their last use, the latest first
        self.probation: list[bytes] = []
        self.sizes: dict[bytes, int] = {}
        self.gone: list[tuple[bytes, int]] = []

    def __contains__(self, key: bytes) -> bool:
        return key in self.sizes

    def use(self, keys: Sequence[bytes]) -> None:
        for key in reversed(keys):  # a chain from its beginning
            self.place(key, self.protected, 0)
        self.limit()

    def admit(self, key: bytes, size: int, parent: bytes | None) -> list[bytes]:
        if key in self:
            return []
        if size > self.budget:
            return [key]
        known = key in dict(self.gone)
        self.gone = [entry for entry in self.gone if entry[0] != key]
        if not (parent is None or parent in self):
            self.remember(key, size)
            return [key]
        self.sizes[key] = size
        line = self.protected if known and (parent is None or parent in self.protected) else self.probation
        self.place(key, line, line.index(parent) + 1 if parent in line else 0)
        self.limit()
        gone = []
        while sum(self.sizes.values()) > self.budget:
            gone.append(self.probation[-1])
            self.let_go(gone[-1])
        return gone

    def remove(self, key: bytes) -> list[bytes]:
        gone = [other for other in self.sizes if other.startswith(key)]
        for other in sorted(gone, key=len, reverse=True):
            self.let_go(other)
        return gone

    def place(self, key: bytes, line: list[bytes], index: int) -> None:
        for entry in (self.protected, self.probation):
            if key in entry:
                entry.remove(key)
        line.insert(index, key)

    def limit(self) -> None:
        while sum(self.sizes[key] for key in self.protected) > PROTECTED_FRACTION * self.budget:
            self.place(self.protected[-1], self.probation, 0)

    def let_go(self, key: bytes) -> None:
        for line in (self.protected, self.probation):
            if key in line:
                line.remove(key)
        self.remember(key, self.sizes.pop(key))

    def remember(self, key: bytes, size: int) -> None:
        self.gone.append((key, size))
        while sum(size for _, size in self.gone) > GHOST_BUDGET_FACTOR * self.budget:
            del self.gone[0]


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("access"), PROMPTS, st.integers(1, 9)),
        st.tuples(st.just("offer"), PROMPTS, st.integers(1, BUDGET + 1)),
        st.tuples(st.just("remove"), PROMPTS, st.just(0)),
    ),
    max_size=40,
)


@given(STEPS)
def test_the_policy_matches_the_reference_and_keeps_its_invariants(steps: list[tuple[str, str, int]]) -> None:
    policy, obvious = EvictionPolicy(BUDGET), ReferencePolicy(BUDGET)
    for what, prompt, size in steps:
        keys = blocks(prompt)
        if what == "access":
            assert access(policy, keys, size) == access(obvious, keys, size)
        elif what == "offer":
            assert policy.admit(keys[-1], size, before(keys[-1])) == obvious.admit(keys[-1], size, before(keys[-1]))
        else:
            assert sorted(policy.remove(keys[-1])) == sorted(obvious.remove(keys[-1]))
        assert policy.size == sum(obvious.sizes.values()) <= BUDGET
        assert len(policy) == len(obvious.sizes)
        assert all(key in policy for key in obvious.sizes)
        assert all(parent in policy for key in obvious.sizes if (parent := before(key)))


def one_offs(count: int, length: int) -> Iterator[list[bytes]]:
    for number in range(count):
        yield [b"once %d %d" % (number, index) for index in range(length)]


@settings(max_examples=10)
@given(st.lists(PROMPTS, min_size=1, max_size=3), st.integers(1, 30))
def test_a_scan_does_not_evict_reused_blocks(hot: list[str], length: int) -> None:
    policy = EvictionPolicy(BUDGET * 2)
    for prompt in (*hot, *hot):
        access(policy, blocks(prompt))
    for keys in one_offs(2 * GHOST_BUDGET_FACTOR * BUDGET // length, length):
        access(policy, keys)
    assert all(key in policy for prompt in hot for key in blocks(prompt))


def test_a_rare_block_is_protected_from_its_second_use() -> None:
    policy = EvictionPolicy(BUDGET)
    first, *scan = one_offs(30, 5)
    access(policy, first)
    for keys in scan:
        access(policy, keys)
    assert access(policy, first) == 0
    for keys in one_offs(30, 6):
        access(policy, [b"other " + key for key in keys])
    assert access(policy, first) == len(first)


def test_the_hot_set_can_change() -> None:
    policy = EvictionPolicy(BUDGET)
    old, new = one_offs(2, 15)
    for _ in range(9):
        access(policy, old)
    for _ in range(3):
        hits = access(policy, new)
    assert hits == len(new)


def test_a_cached_block_keeps_its_ancestors() -> None:
    policy = EvictionPolicy(BUDGET)
    chain, *scan = one_offs(30, 8)
    access(policy, chain)
    policy.use(chain[-1:])
    for keys in scan:
        access(policy, keys)
    assert access(policy, chain) == len(chain)


@pytest.mark.parametrize(("size", "parent"), [(BUDGET + 1, None), (1, b"unknown")])
def test_a_rejected_block_evicts_nothing(size: int, parent: bytes | None) -> None:
    policy = EvictionPolicy(BUDGET)
    access(policy, blocks("aaaa"), 5)
    assert policy.admit(b"new", size, parent) == [b"new"]
    assert len(policy) == 4
