"""Torch stand-ins for the compiled CPU operators that vLLM's own wheel lacks.

`make vllm` installs this folder's pyproject.toml, which registers ``install`` as a plugin of every vLLM process.
"""

import torch

from tests.vllm.standins import attention, dspark, experts, gated_delta_net, mamba2, top_p


def install():
    from vllm import _cpu_ops as ops

    # vLLM selects operators and weight layouts by instruction set. These stand-ins are for its AVX2 path.
    torch.cpu._is_avx512_supported = lambda: False
    torch.cpu._is_avx512_bf16_supported = lambda: False
    torch.cpu._is_amx_tile_supported = lambda: False

    torch.ops._C.init_cpu_memory_env = _on_worker_start
    ops.cpu_attn_get_scheduler_metadata = lambda **options: torch.empty(0)
    ops.cpu_attn_reshape_and_cache = attention.store
    ops.cpu_attention_with_kv_cache = attention.attend
    torch.ops._C.mla_decode_kvcache = attention.attend_to_latents
    torch.ops._C.prepack_moe_weight = lambda weight, output, isa: output.copy_(weight)
    torch.ops._C.cpu_fused_moe = experts.apply
    torch.ops._C.static_scaled_fp8_quant = lambda output, values, scale, group_shape: output.copy_(values / scale)
    _keep_prefix_caching()


def _keep_prefix_caching():
    """The CPU platform turns it off for MLA, although its backend can prefill after a context, as a GPU's does."""
    from vllm.platforms.cpu import CpuPlatform

    update = CpuPlatform.check_and_update_config

    def check_and_update_config(config):
        is_enabled = config.cache_config.enable_prefix_caching
        update(config)
        config.cache_config.enable_prefix_caching = is_enabled

    CpuPlatform.check_and_update_config = staticmethod(check_and_update_config)


def _on_worker_start(memory_nodes):
    """vLLM's layers must not be imported before its CPU worker, which patches torch for them."""
    attention.install()
    gated_delta_net.install()
    mamba2.install()
    top_p.install()
    torch.ops._C.rms_norm = dspark.rms_norm
    torch.ops._C.rotary_embedding = dspark.rotate
