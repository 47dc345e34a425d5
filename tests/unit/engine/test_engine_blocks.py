"""Blocks that leave one engine and enter another: the second starts on them as if it had computed them."""

from __future__ import annotations

from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.interface import KvRequest, Slice, StepPlan
from paceline.engine.kv_cache.sizes import PAGE
from paceline.types.params import SamplingParams

TOKENS = tuple(range(97, 97 + 5 * PAGE + 3))
SAMPLING = SamplingParams(temperature=0)


def engine(kv_tokens: int = 1024) -> FakeEngine:
    return FakeEngine(FakeOptions(), kv_tokens=kv_tokens, sleep=None)


def compute(into: FakeEngine, name: str, tokens: tuple[int, ...] = TOKENS) -> tuple[int, int]:
    """How many tokens of a new session were there, and the one after them all."""
    reused = into.admit(KvRequest(name, tokens, len(tokens), "tenant"))
    assert reused is not None
    piece = Slice(name, reused, tokens[reused:], 1, SAMPLING, len(tokens))
    result = into.step(StepPlan(1, (piece,)))
    into.publish(name, tokens, len(tokens))
    return reused, result.samples[0][0]


def moved(source: FakeEngine, to: FakeEngine, most: int = 100) -> int:
    """Blocks of TOKENS that went from one to the other."""
    kept = {}
    for block, pages, _ in source.blocks.news("s"):
        data = bytearray(source.blocks.segments[""])
        source.blocks.read(pages, "", memoryview(data))
        kept[block.chain] = bytes(data)
    chains = to.blocks.chains("tenant", TOKENS)
    here = to.blocks.here(chains)
    incoming = to.blocks.expect(chains, here)
    if incoming is None:
        return 0
    coming = to.blocks.of(chains)[here : here + most]
    for number, block in enumerate(coming, here):
        to.blocks.write(incoming, number, "", memoryview(kept[block.chain]))
    to.blocks.settle(incoming, here + len(coming))
    to.check_integrity()
    return len(coming)


def test_a_session_starts_on_blocks_from_elsewhere() -> None:
    source, other = engine(), engine()
    reused, drawn = compute(source, "s")
    assert reused == 0
    assert moved(source, other) == 2
    assert compute(other, "s") == (4 * PAGE, drawn)
    assert source.blocks.news("s") == [], "each is told once"


def test_what_does_not_come_is_computed() -> None:
    source, other = engine(), engine()
    _, drawn = compute(source, "s")
    assert moved(source, other, most=1) == 1
    assert compute(other, "s") == (2 * PAGE, drawn)


def test_pages_that_are_here_are_left_alone() -> None:
    source, other = engine(), engine()
    _, drawn = compute(source, "s")
    compute(other, "before", TOKENS[: 3 * PAGE + 1])
    assert moved(source, other) == 1
    assert compute(other, "s") == (4 * PAGE, drawn)


def test_nothing_is_set_aside_where_there_is_no_room() -> None:
    source, other = engine(), engine(kv_tokens=4 * PAGE)
    compute(source, "s")
    assert other.reserve("large", 2 * PAGE)
    assert moved(source, other) == 0


def test_blocks_of_another_tenant_are_not_found() -> None:
    source = engine()
    compute(source, "s")
    assert source.blocks.here(source.blocks.chains("another", TOKENS)) == 0
    assert source.blocks.here(source.blocks.chains("tenant", TOKENS)) == 2
