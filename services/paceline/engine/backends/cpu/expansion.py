"""Expands stored weights to float32. For GGUF blocks, the kernels are many times faster at it than torch."""

import torch
from torch import Tensor

from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.cpu.packing import kernel_number
from paceline.engine.layers.block_formats import BlockFormat


def expand_rows(kernels: Kernels, rows: Tensor, block_format: BlockFormat | None, threads: int = 1) -> Tensor:
    """Return a new contiguous tensor. ``rows`` are the bytes of ``block_format``, or else floating-point numbers."""
    if block_format is None:
        return rows.to(torch.float32, copy=True, memory_format=torch.contiguous_format)
    if block_format.table:  # such formats are rare in embeddings and LM heads
        return block_format.decode(rows).dequantised(torch.float32).contiguous()
    rows, block_bytes = rows.contiguous(), block_format.gguf_block_bytes
    num_rows, num_blocks = rows.shape[0], rows.shape[1] // block_bytes
    out = torch.empty(num_rows, num_blocks * block_format.block_size, dtype=torch.float32)
    number = kernel_number(block_format)
    kernels.expand_blocks(rows.data_ptr(), out.data_ptr(), number, num_rows * num_blocks, block_bytes, threads)
    return out
