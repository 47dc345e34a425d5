"""``python -m paceline.engine.checkup``: what `paceline doctor` asks about computing here, as one line of JSON.

A process of its own, since the command line never loads torch.
"""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass

import torch
from torch import Tensor

from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.limits import PeakRates
from paceline.engine.backends.cpu.machine import processor
from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.cpu.packing import Packed

DTYPE = torch.bfloat16  # as models run unless told otherwise
ROWS = (1, 64)
# Weights [out, in] of the demo model's products in a forward pass.
_LAYER = ((960, 576), (576, 576), (3072, 576), (576, 1536))
DEMO = _LAYER * 30 + ((49152, 576),)
TURNS, BUDGET_S = 7, 5.0  # at most; one in any case


@dataclass(frozen=True, slots=True)
class Measured:
    """Products of so many rows, beside the least they could take."""

    rows: int
    seconds: float
    over: float  # times the roofline's
    bound: str  # by memory or arithmetic


@dataclass(frozen=True, slots=True)
class Rates:
    """At best, of all threads together."""

    read_bytes_s: float
    operations_s: float  # multiplications and additions, each one
    products: list[Measured]


class TrialProducts:
    """Those of a forward pass, one after the other, of made-up weights."""

    def __init__(self, kernels: Kernels, shapes: Sequence[tuple[int, int]]) -> None:
        """``shapes``: of weights, [out, in], with multiples of 32 outputs."""
        self.weights = torch.full((sum(outputs * inputs for outputs, inputs in shapes),), 0.01, dtype=kernels.dtype)
        parts = torch.split(self.weights, [outputs * inputs for outputs, inputs in shapes])
        bits = 8 * kernels.dtype.itemsize
        self._packed = [
            Packed(part, None, outputs, inputs, bits, inputs)
            for part, (outputs, inputs) in zip(parts, shapes, strict=True)
        ]
        self._kernels = kernels

    def seconds(self, rows: int) -> float:
        """Of all of them, just now."""
        dtype = self._kernels.dtype
        given = {each.inputs: torch.ones(rows, each.inputs, dtype=dtype) for each in self._packed}
        out = {each.outputs: torch.empty(rows, each.outputs, dtype=dtype) for each in self._packed}
        started = time.perf_counter()
        for each in self._packed:
            self._kernels.product(given[each.inputs], each.arguments(None), None, out[each.outputs])
        return time.perf_counter() - started


def measured(
    kernels: Kernels, shapes: Sequence[tuple[int, int]] = DEMO, *, turns: int = TURNS, budget_s: float = BUDGET_S
) -> Rates:
    """Products and the machine's limits in turns, each at its best: what else runs here only makes it worse.
    ``shapes``: as ``TrialProducts`` takes them."""
    library = native.load(kernels.variant)
    assert not isinstance(library, native.Without)
    products, limits = TrialProducts(kernels, shapes), PeakRates(library, torch.get_num_threads())
    reading, computing = 0.0, 0.0
    taken = dict.fromkeys(ROWS, math.inf)
    started = time.perf_counter()
    for turn in range(turns):
        if turn and time.perf_counter() - started > budget_s:
            break
        reading = max(reading, limits.read_rate(products.weights))
        computing = max(computing, limits.operation_rate())
        for rows in ROWS:
            taken[rows] = min(taken[rows], products.seconds(rows))
    return Rates(reading, computing, [_beside(products.weights, reading, computing, *each) for each in taken.items()])


def _beside(weights: Tensor, read_rate: float, operation_rate: float, rows: int, seconds: float) -> Measured:
    """The least is reading the weights, or a multiplication and an addition for each of them and every row."""
    reading_s, computing_s = weights.nbytes / read_rate, 2 * weights.numel() * rows / operation_rate
    bound = "memory" if reading_s > computing_s else "arithmetic"
    return Measured(rows, seconds, seconds / max(reading_s, computing_s), bound)


def main() -> int:
    """Look, measure, print."""
    found = native.find(DTYPE, torch.device("cpu"))
    kernels = found if isinstance(found, Kernels) else None
    told = {
        "torch": torch.__version__,
        "cuda": torch.cuda.device_count(),
        "capability": torch.backends.cpu.get_cpu_capability(),
        "threads": torch.get_num_threads(),
        "processor": processor().name,
        "variants": {each.name: each.numerics for each in native.variants()},
        "kernels": None if kernels is None else kernels.variant.name,
        "numerics": None if kernels is None else kernels.variant.numerics,
        "without": None if isinstance(found, Kernels) else asdict(found),
        "rates": asdict(measured(kernels)) if kernels is not None and kernels.multiplies else None,
    }
    sys.stdout.write(json.dumps(told) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
