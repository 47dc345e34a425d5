"""The memory plan's KV cache for one request, against vLLM's own functions at the examples' real shapes."""

import json
from dataclasses import replace

import pytest
import torch
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig, VllmConfig
from paceline.local import vllm_launch
from paceline.local.checkpoint import Checkpoint
from paceline.local.gpu.model_size import model_size
from paceline.vllm_adapter import arguments
from paceline.vllm_adapter.registration import register
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, SlidingWindowManager
from vllm.v1.kv_cache_interface import AttentionSpec, KVCacheLayerConfig, ManagerConfig, MLAAttentionSpec

from bench.cache.conversation.published import CONFIGS
from tests.deploy import helm
from tests.unit.local.gpu_kit import qwen3_config
from tests.vllm.test_examples import vllm_verifiers

TOLERANCE = 0.1
PAGE_TOKENS = 16
H100_STEP_TOKENS = 8192
LLAMA = {
    "model_type": "llama",
    "architectures": ["LlamaForCausalLM"],
    "num_key_value_heads": 8,
    "max_position_embeddings": 131072,
}
SHAPES = {
    "Qwen3-8B": qwen3_config("8B") | {"architectures": ["Qwen3ForCausalLM"]},
    "Llama-3.1-8B-Instruct": LLAMA | {"num_hidden_layers": 32, "hidden_size": 4096, "num_attention_heads": 32},
    "Llama-3.3-70B-Instruct": LLAMA | {"num_hidden_layers": 80, "hidden_size": 8192, "num_attention_heads": 64},
    "DeepSeek-V3.1": {
        "model_type": "deepseek_v3",
        "architectures": ["DeepseekV3ForCausalLM"],
        "num_hidden_layers": 61,
        "num_nextn_predict_layers": 1,
        "hidden_size": 7168,
        "num_attention_heads": 128,
        "kv_lora_rank": 512,
        "qk_rope_head_dim": 64,
        "max_position_embeddings": 163840,
    },
}


def vllm_config(folder, shape, args):
    """Return the configuration as a verifier builds it, with a GPU's two steps in flight."""
    register()
    (folder / "config.json").write_text(json.dumps(shape | {"dtype": "bfloat16"}))
    engine = TargetEngineConfig(name="vllm", vllm=VllmConfig(args=args))
    built = arguments.build(VerifierConfig(engine=engine), folder)
    built.max_num_batched_tokens = 2**18  # a CPU does not chunk the prefills of an MLA model
    config = arguments.with_widths(built, 0).create_engine_config()
    config.scheduler_config.async_scheduling = True
    config.scheduler_config.max_num_batched_tokens = H100_STEP_TOKENS
    return config


def layer_bytes(config, spec, manager=FullAttentionManager, **params):
    return KVCacheLayerConfig(ManagerConfig(manager, manager.Params(**params)), spec).max_memory_usage_bytes(config)


def assert_close(name, ours, vllms):

    assert ours == pytest.approx(vllms, rel=TOLERANCE), name


def forecast(shape, args, context):
    size = model_size(Checkpoint(shape, 0), "bfloat16", args)
    return replace(size, step_tokens=H100_STEP_TOKENS).kv_bytes(context)


@pytest.mark.parametrize("cache_dtype", [torch.bfloat16, torch.uint8], ids=["bf16", "fp8"])
def test_every_example_is_forecast_within_a_tenth(tmp_path, cache_dtype):
    seen = set()
    for example in helm.EXAMPLES:
        for verifier, _ in vllm_verifiers(helm.objects_of(example)):
            seen.add(name := verifier.engine.model.rpartition("/")[2])
            args = verifier.engine.vllm.args
            config = vllm_config(tmp_path, SHAPES[name], args)
            model = config.model_config
            layer = (MLAAttentionSpec if model.use_mla else AttentionSpec)(
                block_size=PAGE_TOKENS,
                num_kv_heads=model.get_num_kv_heads(config.parallel_config),
                head_size=model.get_head_size(),
                dtype=cache_dtype,
            )
            num_layers = model.get_num_layers(config.parallel_config) + vllm_launch.configures_head(args)
            if cache_dtype is torch.uint8:
                args = (*args, "--kv-cache-dtype=fp8")
            expected = num_layers * layer_bytes(config, layer)
            assert_close(example, forecast(SHAPES[name], args, model.max_model_len), expected)
    assert seen == SHAPES.keys()


@pytest.mark.parametrize("context", [8192, 26000, 131072])
def test_the_sliding_windows_of_gemma_4_31b_are_forecast_within_a_tenth(tmp_path, context):
    """Gemma's layers are written out, and Llama supplies the rest."""
    config = vllm_config(tmp_path, SHAPES["Llama-3.1-8B-Instruct"], (f"--max-model-len={context}",))
    common = {"block_size": PAGE_TOKENS, "dtype": torch.bfloat16}
    full = AttentionSpec(**common, num_kv_heads=4, head_size=512)
    sliding = AttentionSpec(**common, num_kv_heads=16, head_size=256)
    expected = 10 * layer_bytes(config, full) + 50 * layer_bytes(
        config, sliding, SlidingWindowManager, sliding_window=1024
    )
    assert_close("Gemma 4 31B", forecast(CONFIGS["Gemma 4 31B"], (), context), expected)
