"""Torch stand-ins for the compiled CPU operators that vLLM's own wheel lacks.

`make vllm` registers ``install`` as a vLLM plugin in its environment, so that it runs in every vLLM process.
"""

import torch


def install():
    from vllm import _cpu_ops as ops

    from tests.vllm.standins import attention

    torch.ops._C.init_cpu_memory_env = lambda nodes: None
    ops.cpu_attn_get_scheduler_metadata = lambda **options: torch.empty(0)
    ops.cpu_attn_reshape_and_cache = attention.store
    ops.cpu_attention_with_kv_cache = attention.attend
