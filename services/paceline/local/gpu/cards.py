"""Kinds of GPU: the peak figures of their data sheets, and how close vLLM's kernels come to them."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from paceline.local.gpu.inventory import Gpu

_DATA_CENTER = "https://www.nvidia.com/en-us/data-center"
_ADA_WHITEPAPER = "https://images.nvidia.com/aem-dam/Solutions/geforce/ada/nvidia-ada-gpu-architecture.pdf"
_MIB = 1 << 20
_LARGE_GPU_BYTES = 64 << 30


class AllReduce(NamedTuple):
    shortest_s: float
    bytes_per_s: float


@dataclass(frozen=True, slots=True)
class Kernels:
    """Fitted to NVIDIA's published timings of vLLM's 16-bit kernels, by ``python -m bench gpu_steps``."""

    shortest_matmul_s: float
    weight_read_share: float  # of the peak bandwidth
    compute_share: float  # of the peak arithmetic rate
    shortest_attention_s: float
    kv_read_share: float
    all_reduce: Mapping[int, AllReduce]  # by the number of GPUs


_H100 = Kernels(
    shortest_matmul_s=3.0e-6,
    weight_read_share=0.887,
    compute_share=0.83,
    shortest_attention_s=11.8e-6,
    kv_read_share=0.917,
    all_reduce={2: AllReduce(4.29e-6, 240e9), 4: AllReduce(4.59e-6, 167e9), 8: AllReduce(4.71e-6, 172e9)},
)
_H200 = Kernels(
    shortest_matmul_s=2.97e-6,
    weight_read_share=0.844,
    compute_share=0.82,
    shortest_attention_s=11.6e-6,
    kv_read_share=0.882,
    all_reduce={2: AllReduce(4.45e-6, 250e9), 4: AllReduce(4.56e-6, 172e9), 8: AllReduce(4.8e-6, 185e9)},
)
_A100 = Kernels(
    shortest_matmul_s=4.32e-6,
    weight_read_share=0.746,
    compute_share=0.87,
    shortest_attention_s=18.4e-6,
    kv_read_share=0.754,
    all_reduce={2: AllReduce(4.89e-6, 168e9), 4: AllReduce(5.22e-6, 97.7e9), 8: AllReduce(5.78e-6, 87e9)},
)
_L40S = Kernels(
    shortest_matmul_s=2.76e-6,
    weight_read_share=0.826,
    compute_share=0.65,
    shortest_attention_s=12.3e-6,
    kv_read_share=0.804,
    all_reduce={2: AllReduce(5.4e-6, 18.9e9), 4: AllReduce(13.7e-6, 2.54e9), 8: AllReduce(26.1e-6, 1.06e9)},
)


@dataclass(frozen=True, slots=True)
class Card:
    name: str
    memory_bytes: int  # the total that nvidia-smi reports; the data sheet's is up to 7 % off
    bytes_per_s: float
    flops: float  # dense bf16, without sparsity
    kernels: Kernels
    source: str  # of the peak figures


# Cards without published timings take the kernels of the measured card that has the same kind of memory and links.
CARDS: dict[str, Card] = {
    "l4": Card("NVIDIA L4", 23_034 * _MIB, 300e9, 121e12, _L40S, f"{_DATA_CENTER}/l4/"),
    # Not AWS's A10G, which has about the same memory but less compute.
    "a10": Card("NVIDIA A10", 22_731 * _MIB, 600e9, 125e12, _L40S, f"{_DATA_CENTER}/products/a10-gpu/"),
    "l40s": Card("NVIDIA L40S", 46_068 * _MIB, 864e9, 362e12, _L40S, f"{_DATA_CENTER}/l40s/"),
    "a100-40gb": Card("NVIDIA A100 40GB", 40_960 * _MIB, 1555e9, 312e12, _A100, f"{_DATA_CENTER}/a100/"),
    "a100-80gb": Card("NVIDIA A100 80GB SXM", 81_920 * _MIB, 2039e9, 312e12, _A100, f"{_DATA_CENTER}/a100/"),
    "h100-sxm": Card("NVIDIA H100 SXM", 81_559 * _MIB, 3350e9, 989e12, _H100, f"{_DATA_CENTER}/h100/"),
    "h200": Card("NVIDIA H200 SXM", 143_771 * _MIB, 4800e9, 989e12, _H200, f"{_DATA_CENTER}/h200/"),
    "rtx-4090": Card("NVIDIA GeForce RTX 4090", 24_564 * _MIB, 1008e9, 165.2e12, _L40S, _ADA_WHITEPAPER),
}
_KEYS_BY_WORD = {"l4": "l4", "a10": "a10", "a10g": "a10", "l40": "l40s", "l40s": "l40s", "h200": "h200"}


def card_of(gpu: Gpu) -> Card:
    """Recognise a GPU by its name, since nvidia-smi reports no bandwidth.

    An unknown one counts as an H100 or an RTX 4090, depending on its memory.
    """
    is_large = gpu.total_bytes >= _LARGE_GPU_BYTES
    for word in re.split(r"[^a-z0-9]+", gpu.name.lower()):
        if word == "a100":
            return CARDS["a100-80gb" if is_large else "a100-40gb"]
        if word in _KEYS_BY_WORD:
            return CARDS[_KEYS_BY_WORD[word]]
    return CARDS["h100-sxm" if is_large else "rtx-4090"]
