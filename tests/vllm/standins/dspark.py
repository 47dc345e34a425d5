"""The operators that DSpark calls directly for the keys of its context."""

import torch


def rms_norm(output, rows, weight, eps):
    """A two-dimensional weight has one row per layer, which is the first dimension of ``rows``."""
    scale = weight if weight.dim() == 1 else weight[:, None, None]
    output.copy_(torch.nn.functional.rms_norm(rows, rows.shape[-1:], eps=eps) * scale)


def rotate(positions, query, key, head_size, cos_sin, is_neox, *_):  # noqa: PLR0917  # vLLM's signature
    assert key is None
    assert is_neox
    heads = query.view(len(positions), -1, head_size)
    (cos, sin), (first, second) = cos_sin[positions, None].chunk(2, -1), heads.chunk(2, -1)
    heads.copy_(torch.cat([first * cos - second * sin, second * cos + first * sin], -1))
