"""The options of the fused layer, for targets and for drafts."""

from dataclasses import replace

import pytest
import torch
import transformers
from paceline.engine.interface import DraftSequence, HiddenStatesSpec, StepPlan
from paceline.engine.prepare import TorchOptions
from paceline.engine.torch_engine import TorchEngine

from tests.models.engine_tiny import COMMON, GREEDY, greedy_slice, plan, random_tokens, tiny_engine, tiny_model
from tests.models.test_engine_native import kernels_or_skip

pytestmark = pytest.mark.multithreaded

_GEMMA3 = {
    **COMMON, "num_hidden_layers": 3, "head_dim": 20, "query_pre_attn_scalar": 12, "sliding_window": 25,
    "layer_types": ["sliding_attention", "full_attention", "sliding_attention"],
    "rope_parameters": {
        "sliding_attention": {"rope_type": "default", "rope_theta": 1e4},
        "full_attention": {"rope_type": "linear", "rope_theta": 1e6, "factor": 8.0},
    },
}  # fmt: skip
FAMILIES = {
    "smollm3": transformers.SmolLM3Config(**COMMON, no_rope_layers=[0, 1]),
    "qwen3": transformers.Qwen3Config(**COMMON, head_dim=20),
    "phi3": transformers.Phi3Config(**COMMON),
    "phi4_mini": transformers.Phi3Config(
        **{**COMMON, "max_position_embeddings": 131_072},
        partial_rotary_factor=0.5,
        rope_parameters={"rope_type": "longrope", "short_factor": [1.0, 1.2, 1.5], "long_factor": [1.0, 8.0, 32.0]},
    ),
    "gemma": transformers.GemmaConfig(**COMMON, head_dim=20),
    "gemma3": transformers.Gemma3TextConfig(**{**_GEMMA3, "intermediate_size": 64}),  # whole gate and up panels
    "olmo2": transformers.Olmo2Config(**COMMON),
    "olmo2_one_kv_head": transformers.Olmo2Config(**{**COMMON, "num_key_value_heads": 1}, attention_bias=True),
    "olmo3": transformers.Olmo3Config(
        **COMMON,
        sliding_window=25,
        layer_types=["sliding_attention", "full_attention"],
        rope_scaling={"rope_type": "yarn", "factor": 8.0, "original_max_position_embeddings": 128},
    ),
    "exaone4": transformers.Exaone4Config(**COMMON, sliding_window=None, layer_types=["full_attention"] * 2),
}
TOKENS = random_tokens(5, 80)


def model_with_random_norms(config, dtype=torch.float32):
    """Norms start out equal, which would hide a mix-up."""
    kernels_or_skip(dtype)
    model, generator = tiny_model(config, dtype).requires_grad_(False), torch.Generator().manual_seed(0)
    for weight in model.parameters():
        if weight.dim() == 1:
            weight.add_(torch.rand(weight.shape, generator=generator) - 0.5)
    return model


def engine_of(model, **options):
    return TorchEngine(model, model_id="tiny", fingerprint="tiny", options=TorchOptions(**options))


def logits_of(engine):
    assert engine.reserve("a", 80)
    return engine.forward(plan(greedy_slice("a", 0, TOKENS)))


@pytest.mark.parametrize("family", FAMILIES)
def test_a_fully_fused_model_gives_transformers_logits_and_hidden_states(family):
    model = model_with_random_norms(FAMILIES[family])
    expected = model(torch.tensor([TOKENS]), output_hidden_states=True)
    engine = engine_of(model)
    assert engine.prepared.portable
    torch.testing.assert_close(logits_of(engine), expected.logits[0], atol=1e-4, rtol=0)
    spec = HiddenStatesSpec(tuple(range(-1, engine.info.layers - 1)), last=True)
    (hidden,) = engine.step(StepPlan(0, (replace(greedy_slice("a", 0, TOKENS), hidden=True),), spec)).hidden
    states = torch.cat((hidden.layers, hidden.last), dim=1)
    torch.testing.assert_close(states, torch.cat(expected.hidden_states, dim=2)[0], atol=1e-4, rtol=0)


@pytest.mark.parametrize(("softcap", "deterministic"), [(3.0, True), (None, False)])
def test_gemma3_is_fused_with_capped_logits_and_keeps_its_layers_if_torch_runs_the_matmuls(softcap, deterministic):
    model = model_with_random_norms(transformers.Gemma3TextConfig(**_GEMMA3, final_logit_softcapping=softcap))
    expected = model(torch.tensor([TOKENS])).logits[0]
    engine = engine_of(model, deterministic=deterministic)
    assert (engine.prepared.num_fused_layers, engine.prepared.portable) == (3, deterministic)
    torch.testing.assert_close(logits_of(engine), expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize("family", ["olmo2", "olmo3"])
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-4), (torch.bfloat16, 0.15)])
def test_olmo_keeps_its_layers_and_float32_rotations_if_torch_runs_the_matmuls(family, dtype, tolerance):
    model = model_with_random_norms(FAMILIES[family], dtype)
    expected = model(torch.tensor([TOKENS])).logits[0]
    engine = engine_of(model, deterministic=False)
    assert engine.prepared.num_fused_layers == 2
    torch.testing.assert_close(logits_of(engine), expected, atol=tolerance, rtol=0)


def test_an_outlier_in_the_output_norms_does_not_prevent_fusion():
    model = model_with_random_norms(transformers.Gemma3TextConfig(**{**_GEMMA3, "hidden_size": 5376}))
    for index, layer in enumerate(model.model.layers):
        layer.post_feedforward_layernorm.weight[index] = 1000
    assert engine_of(model).prepared.portable


def test_both_rotary_tables_are_part_of_the_numerics_class():
    models = [model_with_random_norms(FAMILIES["gemma3"]) for _ in range(3)]
    models[1].model.rotary_emb.full_attention_inv_freq[1] *= 2
    models[2].model.rotary_emb.sliding_attention_inv_freq[1] *= 2
    assert len({engine_of(model).info.numerics_class for model in models}) == 3


@pytest.mark.parametrize(
    ("family", "options"),
    [
        *((family, {}) for family in FAMILIES),
        *(("gemma3", {"weights": weights}) for weights in ("int8", "w8a8", "int4")),
        ("phi4_mini", {"context_length": 8192}),  # LongRoPE's long frequencies
    ],
)
def test_its_draft_step_agrees_with_the_general_step(family, options):
    engine = engine_of(model_with_random_norms(FAMILIES[family], torch.bfloat16), **options)
    assert engine.reserve("b", 80)
    logits = logits_of(engine)[-1]
    best = logits.float().softmax(0).max(0)
    sequence = DraftSequence("b", GREEDY, len(TOKENS), 0, 0, list(TOKENS))
    engine.draft_stepper(128).step([sequence])
    assert torch.equal(sequence.logits, logits)
    assert (sequence.sampled, sequence.confidence) == (best.indices.item(), pytest.approx(best.values.item(), rel=1e-4))


@pytest.mark.parametrize(("family", "min_tiles"), [("qwen3", 1), ("qwen3", 7), ("olmo2", 1), ("olmo3", 1)])
def test_the_tall_attention_tiles_of_a_prefill_give_the_bits_of_decode_steps(family, min_tiles):
    kernels_or_skip(torch.bfloat16)
    engine, tokens = tiny_engine(FAMILIES[family], torch.bfloat16), random_tokens(6, 200)
    engine._layout = replace(engine.prepared.layout, min_tiles=min_tiles)
    assert all(engine.reserve(name, 200) for name in "ab")
    rows = [engine.forward(plan(greedy_slice("a", index, (token,)))) for index, token in enumerate(tokens)]
    assert torch.equal(engine.forward(plan(greedy_slice("b", 0, tokens))), torch.cat(rows))
