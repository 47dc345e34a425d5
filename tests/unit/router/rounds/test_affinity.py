"""Prefix-aware routing prefers a verifier with the cached prefix, unless it is much busier."""

from paceline.router.placement import affinity
from paceline.router.placement.affinity import HASH_BLOCK_TOKENS, Affinity, prefix_hashes
from paceline.router.placement.load import PREFILL_TOKENS_PER_SESSION

from tests.unit.router.rounds.test_workers import registry, select, target

LONG = tuple(range(2 * PREFILL_TOKENS_PER_SESSION))


def test_the_longest_common_prefix_is_remembered_by_verifier() -> None:
    known = Affinity()
    known.record(prefix_hashes("a", LONG), "t0")
    known.record(prefix_hashes("a", LONG[: 3 * HASH_BLOCK_TOKENS]), "t1")
    other = (*LONG[: 5 * HASH_BLOCK_TOKENS], *reversed(LONG))
    assert known.cached_tokens(prefix_hashes("a", other)) == {"t0": 5 * HASH_BLOCK_TOKENS, "t1": 3 * HASH_BLOCK_TOKENS}
    assert known.cached_tokens(prefix_hashes("b", LONG)) == {}, "tenants share nothing"
    assert known.cached_tokens(prefix_hashes("a", LONG[1:])) == {}


def test_only_some_verifiers_and_prefixes_are_remembered() -> None:
    known, keys = Affinity(max_prefixes=8), prefix_hashes("a", LONG[:HASH_BLOCK_TOKENS])
    for number in range(affinity.MAX_VERIFIERS_PER_PREFIX + 2):
        known.record(keys, f"t{number}")
    assert list(known.cached_tokens(keys)) == [
        f"t{number}" for number in range(2, affinity.MAX_VERIFIERS_PER_PREFIX + 2)
    ]
    for number in range(8):
        assert known.cached_tokens(keys)
        known.record([number.to_bytes(4, "big")], "t0")
    assert known.cached_tokens(keys) == {}


def test_a_long_prefix_outweighs_one_extra_session_but_not_three() -> None:
    known = registry()
    known.verifier_up("t0", target(), "r", 0.0)
    known.verifier_up("t1", target(), "r", 0.0)
    cached_tokens = {"t0": len(LONG)}
    for busy, expected in ((("x",), "t0"), (("x", "y", "z"), "t1")):
        known.verifiers["t0"].sessions |= set(busy)
        placed = select(known, "m", "a", 1, cached_tokens=cached_tokens)
        assert placed is not None
        assert placed.address == expected


def test_a_long_prompt_is_remembered_in_coarser_steps() -> None:
    known = Affinity()
    prompt = tuple(range(40_000))
    known.record(prefix_hashes("a", prompt), "t0")
    lengths = [known.cached_tokens(prefix_hashes("a", prompt[:end]))["t0"] for end in (2000, 2500, 2560, 40_000)]
    assert lengths == [1984, 2048, 2560, 39_936]
