"""Gemma 4 and gpt-oss, loaded from their published layouts and compared with transformers."""

import pytest
import torch
from paceline.common.config.common import EngineConfig
from paceline.common.types.errors import InvalidRequest
from paceline.engine import architecture
from paceline.engine.backends.cpu import native
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel
from paceline_client import Speculation
from safetensors.torch import load_file, save_file

from bench.lib.small_cluster import small_cluster
from tests.models.engine_tiny import greedy_slice, plan, random_tokens
from tests.models.gemma4_and_gpt_oss import FAMILIES, save_model
from tests.models.test_engine_families import TOKENS, assert_matches, load, logits_of

UNQUANTISED = [family for family in FAMILIES if "mxfp4" not in family]


@pytest.mark.parametrize("kernels", ["", "torch"])
@pytest.mark.parametrize("family", UNQUANTISED)
def test_logits_equal_those_of_transformers(family, kernels, tmp_path, monkeypatch):
    monkeypatch.setenv(native.KERNELS_ENV, kernels)
    model = save_model(family, tmp_path)
    architecture.check(tmp_path)
    for _ in range(2):  # the second load reuses the first one's checks
        engine = load(tmp_path)
        assert engine.prepared.portable == (kernels != "torch")
        assert_matches(engine, model, TOKENS)


@torch.inference_mode()
def test_mxfp4_experts_keep_their_values_and_their_size(tmp_path):
    model, tokens = save_model("gpt_oss_mxfp4", tmp_path), torch.tensor([TOKENS])
    architecture.check(tmp_path)
    expected = model(tokens).logits[0]
    torch.testing.assert_close(load_model(tmp_path, dtype=torch.float32)(tokens).logits[0], expected, atol=2e-4, rtol=0)
    engine = load(tmp_path)
    assert engine.prepared.portable
    assert engine.prepared.linears.name.startswith("native blocks")
    assert ((logits_of(engine, TOKENS) - expected).std(1) / expected.std()).median() < 0.05  # from int8 activations
    size = footprint(LocalModel(tmp_path, ""), "bfloat16")
    assert size.weights == pytest.approx((tmp_path / "model.safetensors").stat().st_size, rel=0.01)


@pytest.mark.parametrize("suffix", ["_scales", "_bias"])
def test_incomplete_mxfp4_experts_are_named(suffix, tmp_path):
    save_model("gpt_oss_mxfp4", tmp_path)
    tensors = load_file(tmp_path / "model.safetensors")
    del tensors[f"model.layers.1.mlp.experts.down_proj{suffix}"]
    save_file(tensors, tmp_path / "model.safetensors")
    with pytest.raises(InvalidRequest, match=r"matching scales and biases, for model\.layers\.1\.mlp\.experts\.down"):
        load(tmp_path)


@pytest.mark.parametrize("kernels", ["", "torch"])
@pytest.mark.parametrize("family", ["gemma4_small", "gemma4_moe", "gpt_oss_mxfp4"])
def test_logits_do_not_depend_on_the_batch(family, kernels, tmp_path, monkeypatch):
    monkeypatch.setenv(native.KERNELS_ENV, kernels)
    save_model(family, tmp_path)
    engine = load(tmp_path, dtype="bfloat16")
    assert (engine.prepared.fused_model is None) == (kernels == "torch")
    alone = logits_of(engine, TOKENS)
    assert engine.reserve("a", len(TOKENS))
    start = 0
    for count, others in ((1, 0), (37, 5), (1, 33), (5, 0), (2, 1), (44, 70)):
        assert engine.reserve(f"other {start}", 70)
        beside = [greedy_slice(f"other {start}", 0, random_tokens(start, others))] if others else []
        logits = engine.forward(plan(*beside, greedy_slice("a", start, TOKENS[start : start + count])))
        assert torch.equal(logits[others:], alone[start : start + count]), start
        start += count


@pytest.mark.parametrize("family", ["gemma4_small", "gpt_oss_mxfp4"])
async def test_speculation_does_not_change_the_output(family, tmp_path):
    save_model(family, tmp_path)
    models = [EngineConfig(model=str(tmp_path), kv_tokens=512, threads=1, weights=weights) for weights in ("", "int4")]
    async with small_cluster(*models) as (_, client):
        drafted, plain = [
            await client.generate(
                [72, 101, 108], seed=5, max_tokens=80, temperature=0.8, ignore_eos=True, speculation=mode
            )
            for mode in (Speculation(mode="fixed", max_draft_tokens=4, drafter="model"), Speculation(mode="off"))
        ]
    assert drafted.token_ids == plain.token_ids
    assert drafted.speculation.accepted_tokens > 0
