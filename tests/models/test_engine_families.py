"""Mixtures of experts, multimodal checkpoints and LongRoPE, loaded from disk and compared with transformers."""

import json

import pytest
import torch
import transformers
from paceline.common.config.common import EngineConfig
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.engine import architecture
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.experts import NativeExperts
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline_client import Speculation
from safetensors.torch import load_file, save_file

from bench.lib.small_cluster import small_cluster
from tests.models.engine_tiny import COMMON, greedy_slice, plan, random_tokens

TOKENS = random_tokens(1, 90)
_WIDE = {**COMMON, "hidden_size": 128, "intermediate_size": 64, "num_attention_heads": 2}  # needs no row padding
_MLA = {
    **COMMON, "num_key_value_heads": 4, "num_hidden_layers": 3, "first_k_dense_replace": 1, "kv_lora_rank": 16,
    "qk_rope_head_dim": 8, "qk_nope_head_dim": 16, "v_head_dim": 12, "moe_intermediate_size": 24,
    "n_routed_experts": 8, "n_shared_experts": 1, "num_experts_per_tok": 3, "n_group": 2, "topk_group": 1,
}  # fmt: skip
_VISION = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
_LAYER_TYPES = ["sliding_attention", "full_attention"]
_PATCHES = {**_VISION, "image_size": 28, "patch_size": 14}
_LONGROPE = {
    "rope_type": "longrope", "rope_theta": 1e4, "original_max_position_embeddings": 96,
    "short_factor": [1.0, 1.1, 1.2, 1.3, 1.4, 1.5], "long_factor": [1.0, 2.0, 4.0, 8.0, 16.0, 32.0],
}  # fmt: skip
_MROPE = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [4, 2, 2], "mrope_interleaved": True}
_YARN = {
    "rope_type": "yarn", "rope_theta": 1e4, "factor": 32.0, "original_max_position_embeddings": 32,
    "llama_4_scaling_beta": 0.1, "mscale": 1.0, "mscale_all_dim": 1.0,
}  # fmt: skip
FAMILIES = {
    "mixtral": lambda: transformers.MixtralConfig(**COMMON, num_local_experts=5),
    "qwen3_moe": lambda: transformers.Qwen3MoeConfig(
        **_WIDE, moe_intermediate_size=64, num_experts=8, num_experts_per_tok=3, norm_topk_prob=True
    ),
    "deepseek_v2": lambda: transformers.DeepseekV2Config(**_MLA, q_lora_rank=None, topk_method="group_limited_greedy"),
    "deepseek_v3": lambda: transformers.DeepseekV3Config(**_MLA, q_lora_rank=32),
    "gemma3": lambda: transformers.Gemma3Config(
        text_config={**COMMON, "head_dim": 16, "sliding_window": 20, "layer_types": _LAYER_TYPES},
        vision_config=_PATCHES,
        mm_tokens_per_image=4,
    ),
    "mistral3": lambda: transformers.Mistral3Config(
        text_config={**COMMON, "model_type": "mistral", "head_dim": 12, "sliding_window": None},
        vision_config={**_PATCHES, "model_type": "pixtral"},
        image_token_index=999,
        tie_word_embeddings=False,
    ),
    "ministral3": lambda: transformers.Mistral3Config(
        text_config={**COMMON, "model_type": "ministral3", "head_dim": 12, "rope_parameters": dict(_YARN)},
        vision_config={**_PATCHES, "model_type": "pixtral"},
        image_token_index=999,
    ),
    "qwen3_vl": lambda: transformers.Qwen3VLConfig(
        text_config={**COMMON, "head_dim": 16, "rope_parameters": dict(_MROPE)},
        vision_config={**_VISION, "depth": 1, "num_heads": 2, "out_hidden_size": 48, "deepstack_visual_indexes": [0]},
    ),
    "phi3": lambda: transformers.Phi3Config(
        **COMMON, original_max_position_embeddings=96, rope_parameters=dict(_LONGROPE)
    ),
}  # fmt: skip
EXPERTS = ["mixtral", "qwen3_moe", "deepseek_v2", "deepseek_v3"]


def save_model(family, folder, **options):
    config = FAMILIES[family]()
    multimodal = hasattr(config, "vision_config")
    auto = transformers.AutoModelForImageTextToText if multimodal else transformers.AutoModelForCausalLM
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = auto.from_config(config).eval()
        for name, buffer in model.named_buffers():
            if name.endswith("e_score_correction_bias"):
                buffer.normal_(std=0.1)
    model.save_pretrained(folder, **options)
    for name, content in fake_tokenizer_files().items():
        (folder / name).write_bytes(content)
    return model


def load(folder, **options):
    return load_engine(EngineSpec(str(folder), **{"dtype": "float32", "kv_tokens": 1024, **options})).engine


def logits_of(engine, tokens):
    assert engine.reserve("alone", len(tokens))
    logits = engine.forward(plan(greedy_slice("alone", 0, tokens)))
    engine.free("alone", keep=False)
    return logits


@torch.inference_mode()
def assert_matches(engine, model, tokens):
    expected = model(input_ids=torch.tensor([tokens])).logits[0]
    torch.testing.assert_close(logits_of(engine, tokens), expected, atol=2e-4, rtol=0)


@pytest.mark.parametrize("original_names", [True, False])
@pytest.mark.parametrize("family", FAMILIES)
def test_logits_equal_those_of_transformers(family, original_names, tmp_path):
    model = save_model(family, tmp_path, save_original_format=original_names)
    architecture.check(tmp_path)
    assert_matches(load(tmp_path), model, TOKENS)


@pytest.mark.parametrize(
    ("dtype", "weights", "kernels"),
    [("float32", "", ""), ("bfloat16", "", ""), ("bfloat16", "int4", ""), ("bfloat16", "", "torch")],
)
@pytest.mark.parametrize("family", FAMILIES)
def test_logits_do_not_depend_on_the_batch(family, dtype, weights, kernels, *, tmp_path, monkeypatch):
    monkeypatch.setenv(native.KERNELS_ENV, kernels)
    save_model(family, tmp_path)
    engine = load(tmp_path, dtype=dtype, weights=weights)
    alone = logits_of(engine, TOKENS)
    assert engine.reserve("a", len(TOKENS))
    start = 0
    for count, others in ((1, 0), (37, 5), (1, 33), (5, 0), (2, 1), (44, 70)):
        assert engine.reserve(f"other {start}", 70)
        beside = [greedy_slice(f"other {start}", 0, random_tokens(start, others))] if others else []
        logits = engine.forward(plan(*beside, greedy_slice("a", start, TOKENS[start : start + count])))
        assert torch.equal(logits[others:], alone[start : start + count]), start
        start += count


@pytest.mark.parametrize("family", FAMILIES)
async def test_speculation_does_not_change_the_output(family, tmp_path):
    save_model(family, tmp_path)
    models = [EngineConfig(model=str(tmp_path), kv_tokens=512, threads=1, weights=weights) for weights in ("", "int4")]
    drafting = Speculation(mode="fixed", max_draft_tokens=4, drafter="model")
    async with small_cluster(*models) as (_, client):
        drafted, plain = [
            await client.generate(
                [72, 101, 108], seed=5, max_tokens=40, temperature=0.8, ignore_eos=True, speculation=mode
            )
            for mode in (drafting, Speculation(mode="off"))
        ]
    assert drafted.token_ids == plain.token_ids
    assert drafted.speculation.accepted_tokens > 0


@pytest.mark.parametrize(("family", "context_length"), [("gemma3", None), ("phi3", None), ("phi3", 200)])
def test_first_and_later_loads_are_fully_fused(family, context_length, tmp_path):
    save_model(family, tmp_path)
    engines = [load(tmp_path, context_length=context_length) for _ in range(2)]
    assert all(engine.prepared.portable and engine.draft_stepper(8) for engine in engines)
    assert torch.equal(*(logits_of(engine, TOKENS) for engine in engines))


@pytest.mark.parametrize(("family", "num_fused"), [("mixtral", 2), ("qwen3_moe", 2), ("deepseek_v3", 0)])
def test_a_token_uses_only_its_own_experts(family, num_fused, tmp_path):
    model = save_model(family, tmp_path)
    experts, used = model.model.layers[-1].mlp.experts, []
    experts.register_forward_pre_hook(lambda _, args: used.extend(args[1].flatten().tolist()))
    expected = model(input_ids=torch.tensor([TOKENS[:1]])).logits[0].detach()
    engine = load(tmp_path)
    assert engine.prepared.num_fused_layers == num_fused
    last = engine._model.model.layers[-1]
    (packed,) = (
        module for module in (last._layers[-1] if num_fused else last).modules() if isinstance(module, NativeExperts)
    )
    with torch.inference_mode():  # in which a first load packs the weights
        for index in set(range(experts.num_experts)) - set(used):
            packed._linears[2 * index + 1]._packed[0].fill_(0xFF)  # NaN
    torch.testing.assert_close(logits_of(engine, TOKENS[:1]), expected, atol=2e-4, rtol=0)


@pytest.mark.parametrize("family", EXPERTS)
def test_a_missing_or_extra_expert_is_named(family, tmp_path):
    save_model(family, tmp_path)
    tensors = load_file(tmp_path / "model.safetensors")
    name = max(name for name in tensors if ".experts.3." in name)
    save_file({key: value for key, value in tensors.items() if key != name}, tmp_path / "model.safetensors")
    with pytest.raises(InvalidRequest, match=r"none for .*experts\.3\."):
        load(tmp_path)
    save_file(tensors | {name.replace("experts.3", "experts.9"): tensors[name].clone()}, tmp_path / "model.safetensors")
    with pytest.raises(InvalidRequest, match=r"config.json describes, .*experts\.9\."):
        load(tmp_path)


def test_deepseeks_multi_token_prediction_layer_is_left_out(tmp_path):
    model = save_model("deepseek_v3", tmp_path)
    tensors = load_file(tmp_path / "model.safetensors")
    extra = {name.replace("layers.2.", "layers.3."): tensors[name].clone() for name in tensors if "layers.2." in name}
    save_file(tensors | extra | {"model.layers.3.eh_proj.weight": torch.ones(48, 96)}, tmp_path / "model.safetensors")
    config = json.loads((tmp_path / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(config | {"num_nextn_predict_layers": 1}))
    assert_matches(load(tmp_path), model, TOKENS)


def test_longrope_uses_its_long_frequencies_only_when_configured_for_a_long_context(tmp_path):
    model = save_model("phi3", tmp_path)
    short, long = load(tmp_path), load(tmp_path, context_length=200)
    assert (short.info.context_length, long.info.context_length) == (96, 200)
    assert short.info.numerics_class != long.info.numerics_class
    tokens = random_tokens(2, 150)
    assert_matches(long, model, tokens)
    assert torch.equal(logits_of(long, tokens[:20]), logits_of(long, tokens)[:20])
    with pytest.raises(InvalidRequest, match="96"):
        short.reserve("a", 97)
    with pytest.raises(InvalidRequest, match="context_length: expected at most the model's 1024"):
        load(tmp_path, context_length=1025)


@pytest.mark.parametrize(
    ("config", "cause"),
    [
        (transformers.OlmoeConfig(**COMMON, num_experts=4, num_experts_per_tok=2), "Olmoe"),
        (transformers.MixtralConfig(**COMMON, hidden_act="gelu"), "GELU"),
        (transformers.LlamaConfig(**COMMON, rope_parameters={"rope_type": "dynamic", "factor": 2.0}), "dynamic"),
        (transformers.GptOssConfig(**COMMON, num_local_experts=4, head_dim=16, swiglu_limit=9.0), "limit 9.0, which"),
        (transformers.GraniteMoeHybridConfig(**COMMON, mamba_n_heads=4), "needs Mamba2 layers, which"),
    ],
)
def test_what_cannot_run_is_refused_by_name_and_points_to_vllm(config, cause, tmp_path):
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path)
    with pytest.raises(Unsupported, match=f"{cause}.*--engine vllm"):
        load(tmp_path)


def test_an_unknown_tensor_beside_the_vision_tower_is_refused(tmp_path):
    save_model("gemma3", tmp_path)
    tensors = load_file(tmp_path / "model.safetensors")
    save_file(tensors | {"audio_tower.weight": torch.ones(3)}, tmp_path / "model.safetensors")
    with pytest.raises(InvalidRequest, match="audio_tower"):
        load(tmp_path)
