"""Random GGUF blocks, and matrices that hold them."""

import math
import random

import gguf
import numpy as np
import torch
from paceline.engine.layers.block_formats import GGUF_FORMATS
from paceline.engine.layers.matrix import StoredMatrix


def random_blocks(name, outputs, inputs, seed=0, spread=0.15):
    """Return uint8 [outputs, bytes] in which every integer and multiplier occurs, with weights of about ``spread``."""
    block_format, source = GGUF_FORMATS[name], random.Random(seed)
    count = outputs * inputs // block_format.block_size
    blocks = np.frombuffer(source.randbytes(count * block_format.gguf_block_bytes), np.uint8).reshape(count, -1).copy()
    if block_format.table or name == "Q2_K":
        return _with_spread(name, blocks, spread, source).view(outputs, -1)
    unit = 3 * spread / 2**block_format.bits / {1: 1, 8: 32, 16: 64}[block_format.groups_per_block]
    scales = [[unit * (0.5 + source.random())] for _ in range(count)]
    if block_format.has_offset:  # centres the weights; the K formats store it negated
        sign = 1 if block_format.groups_per_block > 1 else -1
        scales = [[scale, sign * scale * (2**block_format.bits - 1) / 2] for (scale,) in scales]
    halves = np.array(scales, np.float16).view(np.uint8)
    blocks[:, slice(-2, None) if name == "Q6_K" else slice(halves.shape[1])] = halves
    return torch.from_numpy(blocks).view(outputs, -1)


def _with_spread(name, blocks, spread, source):
    if name == "MXFP4":
        blocks[:, 0] = blocks[:, 0] % 3 + round(128 + math.log2(spread / 12))
        return torch.from_numpy(blocks)
    _set_scales(name, blocks, [1.0] * len(blocks))
    peak = float(gguf_values(name, torch.from_numpy(blocks)).abs().max())
    _set_scales(name, blocks, [3 * spread / peak * (0.5 + source.random()) for _ in blocks])
    return torch.from_numpy(blocks)


def _set_scales(name, blocks, scales):
    halves = np.array(scales, np.float16)[:, None].view(np.uint8)
    if name == "IQ1_M":  # in the high nibbles of four words
        nibbles = np.stack([halves & 15, halves >> 4], -1).reshape(-1, 4)
        blocks[:, 49::2] = blocks[:, 49::2] & 15 | nibbles << 4
    elif name == "Q2_K":
        blocks[:, -4:] = np.tile(halves, 2)
    else:
        blocks[:, slice(-2, None) if name in ("Q3_K", "TQ1_0", "TQ2_0") else slice(2)] = halves


def gguf_values(name, blocks):
    """Dequantise with llama.cpp's own Python package."""
    return torch.from_numpy(gguf.dequantize(blocks.numpy(), gguf.GGMLQuantizationType[name]))


def stored(name, blocks, dtype):
    block_format = GGUF_FORMATS[name]
    inputs = blocks.shape[1] // block_format.gguf_block_bytes * block_format.block_size
    return StoredMatrix((len(blocks), inputs), dtype, lambda start, stop: blocks[start:stop], block_format)
