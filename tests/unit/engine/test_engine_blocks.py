"""Blocks copied between engines are prefix cache hits with the same results."""

from paceline.common.types.params import SamplingParams
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.pages import KvRequest
from paceline.engine.kv_cache.prefix import hash_prompt, make_salt
from paceline.engine.kv_cache.sizes import PAGE

TOKENS = tuple(range(97, 97 + 5 * PAGE + 3))
SAMPLING = SamplingParams(temperature=0)


def engine(kv_tokens: int = 1024) -> FakeEngine:
    return FakeEngine(FakeOptions(), kv_tokens=kv_tokens, sleep=None)


def compute(into: FakeEngine, name: str, tokens: tuple[int, ...] = TOKENS) -> tuple[int, int]:
    """Prefill a new session. Returns the number of cached tokens and the sampled token."""
    reused = into.admit(KvRequest(name, tokens, len(tokens), "tenant"))
    assert reused is not None
    piece = Slice(name, reused, tokens[reused:], 1, SAMPLING, len(tokens))
    result = into.step(StepPlan(1, (piece,)))
    into.publish(name, tokens, len(tokens))
    return reused, result.samples[0][0]


def page_hashes(of: FakeEngine, tenant: str) -> tuple[bytes, ...]:
    return hash_prompt(make_salt(of.blocks.numerics_class, tenant, page=PAGE), TOKENS[: 4 * PAGE], PAGE)


def copy_blocks(source: FakeEngine, to: FakeEngine, max_blocks: int = 100) -> int:
    """Copy the blocks of TOKENS and return how many were copied."""
    hashes, size = page_hashes(to, "tenant"), source.blocks.pages
    num_resident = to.blocks.count_resident(hashes)
    pending = to.blocks.begin_load(hashes, num_resident)
    if pending is None:
        return 0
    loaded = range(num_resident, source.blocks.take_new("s").end // source.blocks.tokens)[:max_blocks]
    for index in loaded:
        pages, _ = source.blocks.find_resident(hashes[index * size : (index + 1) * size])
        data = memoryview(bytearray(source.blocks.segments[""]))
        source.blocks.read(pages, "", data)
        to.blocks.write(pending, index, "", data)
    to.blocks.finish_load(pending, num_resident + len(loaded))
    to.check_integrity()
    return len(loaded)


def test_loaded_blocks_are_prefix_cache_hits() -> None:
    source, other = engine(), engine()
    reused, drawn = compute(source, "s")
    assert reused == 0
    assert copy_blocks(source, other) == 2
    assert compute(other, "s") == (4 * PAGE, drawn)
    assert source.blocks.take_new("s") is None, "each block is reported once"


def test_blocks_that_are_not_loaded_are_computed() -> None:
    source, other = engine(), engine()
    _, drawn = compute(source, "s")
    assert copy_blocks(source, other, max_blocks=1) == 1
    assert compute(other, "s") == (2 * PAGE, drawn)


def test_resident_pages_are_not_loaded_again() -> None:
    source, other = engine(), engine()
    _, drawn = compute(source, "s")
    compute(other, "before", TOKENS[: 3 * PAGE + 1])
    assert copy_blocks(source, other) == 1
    assert compute(other, "s") == (4 * PAGE, drawn)


def test_a_load_that_does_not_fit_allocates_nothing() -> None:
    source, other = engine(), engine(kv_tokens=4 * PAGE)
    compute(source, "s")
    assert other.reserve("large", 2 * PAGE)
    assert copy_blocks(source, other) == 0


def test_blocks_of_another_tenant_are_not_found() -> None:
    source = engine()
    compute(source, "s")
    assert source.blocks.count_resident(page_hashes(source, "another")) == 0
    assert source.blocks.count_resident(page_hashes(source, "tenant")) == 2
