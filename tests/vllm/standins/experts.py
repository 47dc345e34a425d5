"""The experts of a mixture-of-experts layer. vLLM does the routing."""

import torch


def apply(output, hidden, w13, w2, w13_bias, w2_bias, weights, expert_ids, skip_weighted, activation, isa):  # noqa: PLR0917
    assert (w13_bias, w2_bias, activation, skip_weighted) == (None, None, "silu", False)
    gate, up = torch.einsum("th,tkih->tki", hidden, w13[expert_ids]).chunk(2, dim=-1)
    by_expert = torch.einsum("tki,tkhi->tkh", torch.nn.functional.silu(gate) * up, w2[expert_ids])
    output.copy_(torch.einsum("tk,tkh->th", weights, by_expert))
