"""Runs a Gated DeltaNet layer on vLLM's GPU path, in place of its separate implementation for CPUs.

The Triton kernels that verify drafts and roll the state back are vLLM's own, interpreted. Only the prefill has
stand-ins, because its kernels refuse float32 or CPU tensors.
"""

from itertools import pairwise

import torch

from tests.vllm.standins import triton_ops


def install():
    from vllm.model_executor.layers.mamba.gdn import qwen_gdn_linear_attn as layer

    layer.QwenGatedDeltaNetAttention.forward_cpu = layer.QwenGatedDeltaNetAttention.forward_cuda
    layer.causal_conv1d_update = triton_ops.load("causal_conv1d").causal_conv1d_update
    layer.gather_initial_states = _gather_states
    layer.scatter_states = _scatter_states
    layer.fla_chunk_gated_delta_rule = _prefill


def _gather_states(cache, indices, has_initial_state):
    return torch.where(has_initial_state[:, None, None, None], cache[indices], 0.0)


def _scatter_states(cache, states, indices):
    cache[indices] = states


def _prefill(*, q, k, v, g, beta, initial_state, cu_seqlens, **options):
    """The gated delta rule, token by token. Inputs are [1, tokens, heads, ...] and states [requests, heads, V, K]."""
    assert not options["use_qk_l2norm_in_kernel"], options
    assert options["core_attn_out"] is None, options
    queries, keys = (tensor[0].repeat_interleave(v.shape[2] // k.shape[2], dim=1) for tensor in (q, k))
    output, states = torch.empty_like(v), initial_state.clone()
    for state, (start, end) in zip(states, pairwise(cu_seqlens.tolist()), strict=True):
        for row in range(start, end):
            state.mul_(g[0, row].exp()[:, None, None])
            delta = (v[0, row] - torch.einsum("hvk,hk->hv", state, keys[row])) * beta[0, row, :, None]
            state.add_(delta[:, :, None] * keys[row, :, None, :])
            output[0, row] = torch.einsum("hvk,hk->hv", state, queries[row]) * k.shape[-1] ** -0.5
    return output, states
