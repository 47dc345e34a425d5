"""Runs a Mamba2 layer on vLLM's GPU path. As for Gated DeltaNet, only the prefill has a stand-in."""

from itertools import pairwise

import torch

from tests.vllm.standins import triton_ops


def install():
    from vllm.model_executor.layers.mamba import mamba_mixer2 as layer

    layer.causal_conv1d_update = triton_ops.load("causal_conv1d").causal_conv1d_update
    layer.selective_state_update = triton_ops.load("mamba_ssm").selective_state_update
    layer.mamba_chunk_scan_combined_varlen = _prefill


def _prefill(x, dt, a, b, c, *, cu_seqlens, initial_states, out, final_states_out, final_state_indices, **options):
    """The selective scan, token by token, for one group. ``x`` is [tokens, heads, P] and a state [heads, P, N]."""
    assert not options["return_intermediate_states"], "checkpoints for the prefix cache have no stand-in"
    assert b.shape[1] == 1, b.shape
    steps = torch.nn.functional.softplus(dt + options["dt_bias"])[:, :, None, None]
    for index, (start, end) in enumerate(pairwise(cu_seqlens.tolist())):
        state = 0.0 if initial_states is None else initial_states[index]
        for row in range(start, end):
            state = state * (steps[row] * a[:, None, None]).exp() + steps[row] * x[row, :, :, None] * b[row, 0]
            out[row] = state @ c[row, 0] + options["D"][:, None] * x[row]
        final_states_out[final_state_indices[index]] = state
