"""The load-time probe detects logits that are not batch-invariant."""

import pytest
import torch
from paceline.common.types.errors import Unsupported
from paceline.engine.backends.torch.linear import TiledLinear, packing_works
from paceline.engine.batch import KV_BLOCK
from paceline.engine.interface import StepPlan
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.probe import LONG_SPAN, check_invariance
from torch import Tensor
from torch.overrides import TorchFunctionMode

from tests.models.engine_tiny import VOCAB, configs, greedy_slice, plan, tiny_engine


def test_logits_that_depend_on_the_batch_are_noticed() -> None:
    engine = tiny_engine(configs()["llama"])

    def honest(plan: StepPlan, table: BlockTable, store: KVStore) -> Tensor:
        return engine._forward(plan, table, store)

    def by_rows(plan: StepPlan, table: BlockTable, store: KVStore) -> Tensor:
        return engine._forward(plan, table, store) * (1 + plan.rows * 2**-20)

    check_invariance(honest, engine.scratch, row_tile=16, vocab_size=VOCAB)
    with pytest.raises(Unsupported, match="logits depend on the batch"):
        check_invariance(by_rows, engine.scratch, row_tile=16, vocab_size=VOCAB)


class LongReductionsRoundDifferently(TorchFunctionMode):
    """Imitates CUDA, which sums rows of more than LONG_SPAN elements in another order."""

    def __torch_function__(self, func, types, args=(), kwargs=None):
        out = func(*args, **(kwargs or {}))
        is_long = getattr(func, "__name__", "") in {"softmax", "sum"} and args[0].shape[-1] > LONG_SPAN
        return out * (1 + 2**-20) if is_long else out


def long_context_engine():
    config = configs()["llama"]
    config.max_position_embeddings = 2 * LONG_SPAN
    return tiny_engine(config, native=False)


def test_a_rows_logits_do_not_depend_on_drafts_that_lengthen_its_span():
    engine = long_context_engine()
    scratch = engine.scratch(2 * LONG_SPAN)
    start = scratch.add_session("s", LONG_SPAN - 2, 6)
    with LongReductionsRoundDifferently():
        alone, drafted = (engine.forward(plan(greedy_slice("s", start, [5] * rows)), scratch) for rows in (1, 6))
    assert torch.equal(alone[0], drafted[0])


@pytest.mark.parametrize("row_tile", [8, 16, 64])
def test_logits_that_depend_on_a_long_span_are_noticed(row_tile):
    engine = long_context_engine()

    def by_span(step, table, store):
        buckets = engine.prepared.layout.lay_out(step, table).buckets
        logits = engine._forward(step, table, store).clone()
        for bucket in buckets:
            if bucket.blocks * KV_BLOCK > LONG_SPAN:
                logits[bucket.rows.unique()] *= 1 + 2**-20
        return logits

    options = {"row_tile": row_tile, "vocab_size": VOCAB}
    check_invariance(by_span, engine.scratch, **options)
    with pytest.raises(Unsupported, match="logits depend on the batch"):
        check_invariance(by_span, engine.scratch, span=LONG_SPAN, **options)


@pytest.mark.parametrize("deterministic", [True, False])
def test_only_a_deterministic_engine_claims_identical_text(deterministic):
    engine = tiny_engine(configs()["llama"], deterministic=deterministic)
    assert engine.info.capabilities.identical_text is deterministic


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("row_tile", [1, 8, 16, 32])
def test_tiled_matmul_is_correct_and_independent_of_row_order(dtype: torch.dtype, row_tile: int) -> None:
    generator = torch.Generator().manual_seed(0)
    weight = torch.randn(70, 50, generator=generator).to(dtype)
    bias = torch.randn(70, generator=generator).to(dtype)
    rows = torch.randn(1, 5 * row_tile, 50, generator=generator).to(dtype)
    for packed in {packing_works(dtype, row_tile), False}:
        linear = TiledLinear(weight, bias, row_tile=row_tile, packed=packed)
        out = linear(rows)
        expected = rows.float() @ weight.float().T + bias.float()
        torch.testing.assert_close(out.float(), expected, rtol=0.02, atol=0.02)
        order = torch.randperm(5 * row_tile, generator=generator)
        assert torch.equal(linear(rows[:, order]), out[:, order])
        if row_tile > 1:
            with pytest.raises(AssertionError, match="no multiple"):
                linear(torch.zeros(row_tile + 1, 50, dtype=dtype))
