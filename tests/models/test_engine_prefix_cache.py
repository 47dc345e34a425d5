"""A prefix cache hit gives bitwise the same logits as computing the whole prompt."""

import pytest
import torch
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant
from paceline.engine.interface import Slice
from paceline.engine.kv_cache.pages import KvRequest
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.torch_engine import TorchEngine

from tests.models.engine_tiny import configs, greedy_slice, plan, random_tokens, tiny_engine
from tests.unit.engine.kv_machine import KvMachine, plan_of

LENGTH = 290
TOKENS = random_tokens(1, LENGTH)


@pytest.fixture(scope="module", params=["llama", "gemma2", "deepseek"])
def engine(request: pytest.FixtureRequest) -> TorchEngine:
    return tiny_engine(configs()[request.param], torch.bfloat16)


def admit(engine: TorchEngine, name: str, tokens: tuple[int, ...], tenant: str = "") -> int:
    num_cached_tokens = engine.admit(KvRequest(name, tokens, len(tokens) + 8, tenant))
    assert num_cached_tokens is not None
    return num_cached_tokens


@pytest.mark.parametrize("prefix_len", [PAGE, 130, 289])
def test_a_prefix_cache_hit_matches_recomputation(engine: TorchEngine, prefix_len: int) -> None:
    tenant = f"of {prefix_len}"
    prompt = (*TOKENS[:prefix_len], *random_tokens(2, LENGTH - prefix_len))
    assert admit(engine, "alone", prompt) == 0
    reference = engine.forward(plan(greedy_slice("alone", 0, prompt)))
    engine.free("alone")

    assert admit(engine, "first", TOKENS, tenant) == 0
    engine.forward(plan(greedy_slice("first", 0, TOKENS, 0)))
    engine.publish("first", TOKENS, LENGTH)
    for name in ("while it is held", "and when it is idle"):
        start = admit(engine, name, prompt, tenant)
        assert start == prefix_len // PAGE * PAGE
        assert torch.equal(engine.forward(plan(greedy_slice(name, start, prompt[start:]))), reference[start:])
        engine.free("first")
    for name in ("while it is held", "and when it is idle"):
        engine.free(name)
    engine.check_integrity()


class PrefixCacheMachine(KvMachine):
    """Compares an engine that uses its prefix cache with one that has the same weights and recomputes everything."""

    uncached_engine: TorchEngine | None = None
    caching_engine: TorchEngine | None = None

    @initialize(crowd=st.integers(0, 24))
    def begin(self, crowd: int) -> None:
        if PrefixCacheMachine.caching_engine is None or PrefixCacheMachine.uncached_engine is None:
            PrefixCacheMachine.caching_engine, PrefixCacheMachine.uncached_engine = (
                tiny_engine(configs()["llama"], kv_tokens=28 * PAGE) for _ in range(2)
            )
        self.engine, self.reference = PrefixCacheMachine.caching_engine, PrefixCacheMachine.uncached_engine
        self.table = self.engine._table
        for name in list(self.table._sessions):
            self.engine.free(name)
        if crowd:
            assert self.engine.reserve("crowd", crowd * PAGE)

    def admit(self, request: KvRequest) -> int | None:
        return self.engine.admit(request)

    def reserve(self, name: str, max_len: int) -> bool:
        return self.engine.reserve(name, max_len)

    def feed(self, piece: Slice, whole: tuple[int, ...]) -> None:
        logits = self.engine.forward(plan_of(piece))
        assert self.reference.reserve("alone", len(whole))
        expected = self.reference.forward(plan_of(Slice("alone", 0, whole, piece.samples, piece.sampling, 1)))
        self.reference.free("alone")
        assert torch.equal(logits, expected), piece

    def publish(self, name: str, tokens: tuple[int, ...], length: int) -> None:
        self.engine.publish(name, tokens, length)

    def free(self, name: str, keep: bool) -> None:
        self.engine.free(name, keep=keep)

    def check_held(self, name: str, tokens: tuple[int, ...]) -> None:
        """Nothing to check here: wrong KV entries show up in the logits that ``feed`` compares."""

    @invariant()
    def sound(self) -> None:
        if not hasattr(self, "engine"):
            return
        self.engine.check_integrity()
        used_pages = {page for pages in self.table._sessions.values() for page in pages.pages}
        assert self.table.free_tokens == self.table.tokens - len(used_pages) * PAGE


TestPrefixCache = PrefixCacheMachine.TestCase
TestPrefixCache.settings = settings(max_examples=15, stateful_step_count=30)
