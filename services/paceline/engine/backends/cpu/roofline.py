"""Compares the matmul kernels with this processor's roofline, for ``paceline doctor``."""

import ctypes
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.cpu.packing import PackedLayout

ROW_COUNTS = (1, 64)
# The weight shapes [out, in] of one forward pass of the demo model.
DEMO_SHAPES = ((960, 576), (576, 576), (3072, 576), (576, 1536)) * 30 + ((49152, 576),)
_PEAK_ITERATIONS = 1_000_000  # a few milliseconds


@dataclass(frozen=True, slots=True)
class MatmulTiming:
    """The duration of all matmuls of a forward pass."""

    rows: int
    seconds: float
    roofline_ratio: float  # the duration divided by its lower bound
    bound: str  # memory or arithmetic


@dataclass(frozen=True, slots=True)
class Rates:
    """The best measured rates of all threads together."""

    read_bytes_s: float
    operations_s: float  # a multiply-add counts as two
    matmuls: list[MatmulTiming]


class PeakRates:
    """Measures hardware limits with the registers and instructions of one kernel variant (kernels/limits.cpp)."""

    def __init__(self, library: ctypes.CDLL, threads: int) -> None:
        pointer, long = ctypes.c_void_p, ctypes.c_long
        self._stream = ctypes.CFUNCTYPE(None, pointer, long, pointer, long)(("paceline_stream", library))
        self._peak = ctypes.CFUNCTYPE(ctypes.c_double, long, pointer, long)(("paceline_peak", library))
        self._threads = threads
        self._out = torch.empty(threads, dtype=torch.int64)

    def read_rate(self, data: Tensor) -> float:
        """Measure bytes per second. ``data`` should be larger than any CPU cache."""
        started = time.perf_counter()
        self._stream(data.data_ptr(), data.nbytes, self._out.data_ptr(), self._threads)
        return data.nbytes / (time.perf_counter() - started)

    def operation_rate(self) -> float:
        """Measure floating-point operations per second."""
        return float(self._peak(_PEAK_ITERATIONS, self._out.data_ptr(), self._threads))


def measure(
    kernels: Kernels, shapes: Sequence[tuple[int, int]] = DEMO_SHAPES, *, repeats: int = 7, budget_s: float = 5.0
) -> Rates:
    """Time matmuls and hardware limits in turn, and keep the best of each, since other load can only slow them.

    ``shapes`` are [out, in], with multiples of 32 outputs. Repetition stops early once ``budget_s`` has passed.
    """
    sizes = [outputs * inputs for outputs, inputs in shapes]
    weights = torch.full((sum(sizes),), 0.01, dtype=kernels.dtype)
    layers = [
        (PackedLayout(*shape, kernels.dtype), part.data_ptr())
        for part, shape in zip(torch.split(weights, sizes), shapes, strict=True)
    ]
    peak = PeakRates(kernels.library, torch.get_num_threads())
    read_rate = operation_rate = 0.0
    best_s = dict.fromkeys(ROW_COUNTS, math.inf)
    started = time.perf_counter()
    for _ in range(repeats):
        read_rate = max(read_rate, peak.read_rate(weights))
        operation_rate = max(operation_rate, peak.operation_rate())
        for rows in ROW_COUNTS:
            best_s[rows] = min(best_s[rows], _time_matmuls(kernels, layers, rows))
        if time.perf_counter() - started > budget_s:
            break
    timings = []
    for rows, seconds in best_s.items():
        memory_s = weights.nbytes / read_rate
        arithmetic_s = 2 * weights.numel() * rows / operation_rate
        bound = "memory" if memory_s > arithmetic_s else "arithmetic"
        timings.append(MatmulTiming(rows, seconds, seconds / max(memory_s, arithmetic_s), bound))
    return Rates(read_rate, operation_rate, timings)


def _time_matmuls(kernels: Kernels, layers: Sequence[tuple[PackedLayout, int]], rows: int) -> float:
    inputs = {layer.inputs: torch.ones(rows, layer.inputs, dtype=kernels.dtype) for layer, _ in layers}
    outputs = {layer.outputs: torch.empty(rows, layer.outputs, dtype=kernels.dtype) for layer, _ in layers}
    started = time.perf_counter()
    for layer, address in layers:
        kernels.matmul(inputs[layer.inputs], layer.arguments(address), None, outputs[layer.outputs])
    return time.perf_counter() - started
