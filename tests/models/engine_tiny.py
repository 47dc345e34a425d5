"""Tiny, randomly initialised models of several architectures, and helpers that build step plans for them."""

import copy
import os
import shutil
from collections.abc import Sequence
from typing import Any

import pytest
import torch
import transformers
from paceline.common.types.params import SamplingParams
from paceline.engine.backends.cpu.native import KERNELS_ENV, Kernels, find
from paceline.engine.backends.interface import MATMUL_ENV, FallbackReason
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.layers.projection import Projector
from paceline.engine.prepare import TorchOptions
from paceline.engine.torch_engine import TorchEngine

VOCAB = 301  # odd on purpose: real vocabularies need not be aligned
GREEDY = SamplingParams(temperature=0.0)

COMMON: dict[str, Any] = {
    "vocab_size": VOCAB,
    "hidden_size": 48,
    "intermediate_size": 80,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 1024,
    "initializer_range": 0.15,  # wide enough that attention matters and logits differ
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
}


def configs() -> dict[str, Any]:
    """Return one configuration per kind of attention.

    They cover GQA, MQA with odd sizes, QK norm, soft-capping with a sliding window, two rotary tables, learned
    positions with transposed weights, and MLA with keys wider than values.
    """
    gpt2: dict[str, Any] = {"vocab_size": VOCAB, "n_embd": 48, "n_layer": 2, "n_head": 4, "initializer_range": 0.15}
    return {
        "llama": transformers.LlamaConfig(**COMMON),
        "odd": transformers.LlamaConfig(
            **{**COMMON, "hidden_size": 60, "num_attention_heads": 3, "num_key_value_heads": 1, "head_dim": 20}
        ),
        "qwen3": transformers.Qwen3Config(**COMMON, head_dim=24),
        "gemma2": transformers.Gemma2Config(
            **COMMON, head_dim=16, sliding_window=150, query_pre_attn_scalar=16, attn_logit_softcapping=5.0
        ),
        "gemma3": transformers.Gemma3TextConfig(
            **COMMON, head_dim=16, sliding_window=150, query_pre_attn_scalar=16, sliding_window_pattern=2
        ),
        "gpt2": transformers.GPT2Config(**gpt2, bos_token_id=1, eos_token_id=2),
        "deepseek": transformers.DeepseekV3Config(
            **{**COMMON, "num_key_value_heads": 4},
            first_k_dense_replace=2,
            q_lora_rank=32,
            kv_lora_rank=16,
            qk_rope_head_dim=8,
            qk_nope_head_dim=16,
            v_head_dim=12,
        ),
    }


def tiny_model(config: Any, dtype: torch.dtype, auto: Any = transformers.AutoModelForCausalLM) -> Any:
    """Build a model with seeded random weights."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return auto.from_config(copy.deepcopy(config), dtype=dtype).eval()


def tiny_engine(
    config: Any,
    dtype: torch.dtype = torch.float32,
    *,
    native: bool = True,
    native_matmul: bool = True,
    variant: str = "",
    projectors: Sequence[Projector] = (),
    **options: Any,
) -> TorchEngine:
    """Build an engine for ``tiny_model``.

    ``native=False`` selects the torch backend. ``native_matmul=False`` keeps the CPU kernels but uses torch's matmuls.
    ``variant`` selects a kernel variant.
    """
    options = {"kv_tokens": 8192, **options}
    model = tiny_model(config, dtype)
    with pytest.MonkeyPatch.context() as patch:
        if not native or variant:
            patch.setenv(KERNELS_ENV, variant or "torch")
        if not native_matmul:
            patch.setenv(MATMUL_ENV, "torch")
        return TorchEngine(
            model, model_id="tiny", fingerprint="tiny", options=TorchOptions(**options), projectors=projectors
        )


def variant_kernels(variant: str, dtype: torch.dtype) -> Kernels:
    """Load a kernel variant that this CPU supports. Skips the test if there is no compiler."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(KERNELS_ENV, variant)
        kernels = find(dtype, torch.device("cpu"))
    if isinstance(kernels, FallbackReason) and shutil.which(os.environ.get("CXX", "c++")) is None:
        pytest.skip(kernels.why)
    assert isinstance(kernels, Kernels), kernels
    return kernels


def random_tokens(seed: int, count: int, vocab: int = VOCAB) -> tuple[int, ...]:
    generator = torch.Generator().manual_seed(seed)
    return tuple(torch.randint(0, vocab, (count,), generator=generator).tolist())


def greedy_slice(session_id: str, start: int, tokens: Sequence[int], samples: int | None = None) -> Slice:
    """Build a slice with greedy sampling. By default every row is sampled."""
    count = len(tokens) if samples is None else samples
    return Slice(session_id, start, tuple(tokens), samples=count, sampling=GREEDY, prompt_len=1)


def plan(*slices: Slice) -> StepPlan:
    return StepPlan(0, slices)
