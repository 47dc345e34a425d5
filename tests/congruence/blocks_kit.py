"""Random GGUF blocks, and matrices that hold them."""

from __future__ import annotations

import random

import gguf
import numpy as np
import torch
from paceline.engine.layers.block_formats import FORMATS
from paceline.engine.layers.matrix import StoredMatrix


def random_blocks(name, outputs, inputs, seed=0, spread=0.15):
    """Return uint8 [outputs, bytes] in which every integer and multiplier occurs, with weights of about ``spread``."""
    block_format, source = FORMATS[name], random.Random(seed)
    count = outputs * inputs // block_format.block_size
    blocks = np.frombuffer(source.randbytes(count * block_format.gguf_block_bytes), np.uint8).reshape(count, -1).copy()
    unit = 3 * spread / 2**block_format.bits / {1: 1, 8: 32, 16: 64}[block_format.groups_per_block]
    scales = [[unit * (0.5 + source.random())] for _ in range(count)]
    if block_format.has_offset:  # centres the weights; the K formats store it negated
        sign = 1 if block_format.groups_per_block > 1 else -1
        scales = [[scale, sign * scale * (2**block_format.bits - 1) / 2] for (scale,) in scales]
    halves = np.array(scales, np.float16).view(np.uint8)
    blocks[:, slice(-2, None) if name == "Q6_K" else slice(halves.shape[1])] = halves
    return torch.from_numpy(blocks).view(outputs, -1)


def gguf_values(name, blocks):
    """Dequantise with llama.cpp's own Python package."""
    return torch.from_numpy(gguf.dequantize(blocks.numpy(), gguf.GGMLQuantizationType[name]))


def stored(name, blocks, dtype):
    block_format = FORMATS[name]
    inputs = blocks.shape[1] // block_format.gguf_block_bytes * block_format.block_size
    return StoredMatrix((len(blocks), inputs), dtype, lambda start, stop: blocks[start:stop], block_format)
