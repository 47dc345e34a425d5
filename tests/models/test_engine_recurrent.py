"""Models with recurrent layers give transformers' logits, whatever the batch, the rollbacks and the cached prefix."""

import random
from dataclasses import replace

import pytest
import torch
from paceline.common.types.errors import UnsupportedModel
from paceline.engine import architecture, isolation
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import PORTABLE
from paceline.engine.kv_cache.pages import KvRequest
from paceline.engine.kv_cache.states import LOG_ROWS, StateCapacity

from tests.models.engine_tiny import greedy_slice, plan, random_tokens, tiny_engine
from tests.models.hybrids import FAMILIES, config_of, hybrid_model, save
from tests.models.test_engine_families import assert_matches, load, logits_of

TOKENS = random_tokens(1, 150)
BACKENDS = [("float32", "", ""), ("bfloat16", "", ""), ("bfloat16", "int4", ""), ("float32", "", "torch")]


@pytest.fixture(scope="module", params=FAMILIES)
def saved(request, tmp_path_factory):
    model = hybrid_model(request.param)
    return model, save(model, tmp_path_factory.mktemp(request.param))


def small_engine(**options):
    return tiny_engine(config_of("qwen3_5").text_config, **options)


@pytest.mark.parametrize("kernels", ["", "torch"])
def test_logits_equal_those_of_transformers(saved, kernels, monkeypatch):
    model, folder = saved
    monkeypatch.setenv(native.KERNELS_ENV, kernels)
    architecture.check(folder)
    assert_matches(load(folder), model, TOKENS)


def test_first_and_later_loads_are_fully_fused(saved):
    engines = [load(saved[1], dtype="bfloat16", numerics=PORTABLE) for _ in range(2)]
    assert [engine.prepared.num_fused_layers for engine in engines] == [3, 3]
    assert torch.equal(*(logits_of(engine, TOKENS) for engine in engines))


@pytest.mark.parametrize(("dtype", "weights", "kernels"), BACKENDS)
def test_logits_do_not_depend_on_batches_or_rejected_drafts(saved, dtype, weights, kernels, monkeypatch):
    monkeypatch.setenv(native.KERNELS_ENV, kernels)
    engine, rng = load(saved[1], dtype=dtype, weights=weights), random.Random(0)
    alone = logits_of(engine, TOKENS)
    assert engine.reserve("a", len(TOKENS) + LOG_ROWS)
    assert engine.reserve("other", 400)
    start = other_start = 0
    # Tokens that are committed, accepted drafts, and rejected drafts.
    for committed, accepted, rejected in [
        (1, 0, 0),
        (21, 2, 3),
        (1, 0, 4),
        (1, 50, 14),
        (1, 3, 0),
        (40, 0, 0),
        (1, 1, 1),
    ]:
        right = TOKENS[start : start + committed + accepted]
        own = greedy_slice("a", start, right + random_tokens(start, rejected), samples=1 + accepted + rejected)
        other = greedy_slice("other", other_start, random_tokens(start, rng.randint(1, 30)), samples=0)
        logits = engine.forward(plan(*rng.sample([own, other], 2)))
        assert torch.equal(logits[: 1 + accepted], alone[start + committed - 1 : start + len(right)]), start
        start, other_start = start + len(right), other.end


def test_the_latest_step_can_be_replaced():
    engine = small_engine()
    alone = logits_of(engine, TOKENS)
    assert engine.reserve("a", len(TOKENS))
    engine.forward(plan(greedy_slice("a", 0, TOKENS[:20], samples=5)))
    engine.forward(plan(greedy_slice("a", 18, random_tokens(2, 100), samples=0)))
    assert torch.equal(engine.forward(plan(greedy_slice("a", 18, TOKENS[18:30]))), alone[18:30])
    with pytest.raises(AssertionError, match="cannot return to position 15"):
        engine.forward(plan(greedy_slice("a", 15, TOKENS[15:30])))


def test_a_step_that_fails_after_its_layers_is_retried_from_intact_states():
    def broken(*_):
        raise FloatingPointError("a logits processor failed")

    engine = small_engine()
    expected = int(logits_of(engine, TOKENS)[-1].argmax())
    for name in "ab":
        assert engine.reserve(name, len(TOKENS))
        engine.step(plan(greedy_slice(name, 0, TOKENS[:30], samples=0)))
    good, bad = (greedy_slice(name, 30, TOKENS[30:], samples=1) for name in "ab")
    first, second = isolation.step(engine, plan(good, replace(bad, logits_processors=(broken,)))).by_slice()
    assert first.samples == (expected,)
    assert second.error is not None


def run_prompt(engine, tokens, chunk=64, session_id="s"):
    """Return the number of cached tokens and the last logits."""
    cached = engine.admit(KvRequest(session_id, tokens, len(tokens)))
    for start in range(cached, len(tokens), chunk):
        logits = engine.forward(plan(greedy_slice(session_id, start, tokens[start : start + chunk], samples=1)))
        engine.publish(session_id, tokens, min(start + chunk, len(tokens)))
    engine.free(session_id)
    engine.check_integrity()
    return cached, logits[-1]


def test_a_prefix_is_reused_up_to_its_last_checkpoint():
    engine = small_engine()
    rewritten_end = TOKENS[:142] + random_tokens(2, 30)
    branches = [TOKENS[:70] + random_tokens(seed, 40) for seed in (3, 4)]
    for tokens, expected in ((TOKENS, 0), (TOKENS, 144), (rewritten_end, 128), (branches[0], 0), (branches[1], 64)):
        cached, logits = run_prompt(engine, tokens)
        assert cached == expected
        assert torch.equal(logits, logits_of(engine, tokens)[-1])


def test_sessions_wait_for_a_state_and_run_without_checkpoints():
    engine = small_engine(states=StateCapacity(sessions=2, checkpoints=0))
    assert [run_prompt(engine, TOKENS)[0] for _ in range(2)] == [0, 0]
    assert [engine.admit(KvRequest(name, TOKENS, 200)) for name in "abc"] == [0, 0, None]
    assert not engine.reserve("c", 1)
    engine.free("a")
    assert engine.admit(KvRequest("c", TOKENS, 200)) == 0
    engine.check_integrity()


def test_states_count_against_the_memory_budget(saved):
    budget = 16 << 20
    engine = load_engine(EngineSpec(str(saved[1]), kv_max_bytes=budget)).engine
    assert budget / 2 < engine.kv_bytes + engine.state_bytes <= 1.05 * budget  # the zero slot and page come on top


def test_a_part_without_attention_is_refused(saved):
    with pytest.raises(UnsupportedModel, match="needs recurrent layers without any attention layer"):
        architecture.check(saved[1], layers=1)
