"""Calculates the largest possible speedup of each CPU kernel on 16 and 64 cores. Nothing is timed.

The kernels run one request's step of Qwen3-8B at 4,000 tokens on teams of 1, 16 and 64 threads, and report each piece
of work with its thread. The time between two barriers is that of the busiest thread, so serial work, work that every
thread repeats, and uneven shares all count. Work is weighted by an estimate of its AVX2 instructions. Memory bandwidth
and the latency of barriers are left out, and make a real machine slower.

Bars: a whole step is at least 12 times as fast on 16 cores, and 32 times on 64.
"""

import sys

import torch
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import PORTABLE

from bench.engine.cores.step import CountedModel
from bench.engine.cores.work import Cost, Work, duration
from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run

BARS = {16: 12, 64: 32}  # by cores
STEPS = {"decoding": (1, 1), "verification": (5, 5), "prefill": (128, 1)}  # rows, and how many are sampled
WHOLE_STEP = "whole step"

_FLOAT_PRODUCT = Cost(load=1 / 8, per_row=1 / 8)
_MATMUL_COSTS = {"bf16": _FLOAT_PRODUCT, "Q4_K_M": Cost(load=20 / 256, per_row=20 / 256)}
_OTHER_COSTS = {
    "attention": _FLOAT_PRODUCT,
    "RoPE and KV write": Cost(0, 4),
    "activation": Cost(0, 5),
    "norm": Cost(0, 2),
    "quantisation": Cost(0, 2),
    "conversion": Cost(0, 0.5),
    "rotary table": Cost(0, 500),
    "sampling": Cost(0, 4),
    "Python": Cost(0, 5e6),  # an allowance of about a millisecond for the engine's code around the kernels
}


def speedups(kernels: native.Kernels, weights: str, step: str) -> dict[str, dict[int, float]]:
    """Return the speedups of each kernel and of the whole step, by cores. Changes torch's number of threads."""
    model = CountedModel(kernels, quantised=weights != "bf16")
    phases = {}
    for threads in (1, *BARS):
        torch.set_num_threads(threads)
        phases[threads] = [*model.step(*STEPS[step]), [Work("Python", owner=0, values=1, rows=1)]]
    costs = {"matmul": _MATMUL_COSTS[weights], "gated matmul": _MATMUL_COSTS[weights], **_OTHER_COSTS}
    used = sorted({work.kernel for phase in phases[1] for work in phase})
    parts = {kernel: {kernel: costs[kernel]} for kernel in used} | {WHOLE_STEP: costs}
    return {
        name: {cores: duration(phases[1], 1, part) / duration(phases[cores], cores, part) for cores in BARS}
        for name, part in parts.items()
    }


def report(kernels: native.Kernels, weights: str, step: str) -> bool:
    heading = f"{weights}, {step}, {STEPS[step][0]}-row step"
    print(f"\n{heading}")
    results = speedups(kernels, weights, step)
    for name, by_cores in results.items():
        print(f"  {name + ':':19}", ", ".join(f"{cores} cores {speedup:4.1f}" for cores, speedup in by_cores.items()))
    met = True
    for cores, bar in BARS.items():
        met &= stats.goal_at_least(f"calculated speedup on {cores} cores", results[WHOLE_STEP][cores], bar)
    return met


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments:
        kernels = native.find(torch.bfloat16, torch.device("cpu"), PORTABLE)
        if not isinstance(kernels, native.Kernels):
            raise SystemExit(f"This benchmark needs the CPU kernels: {kernels.why}")
        print("Largest possible speedups over one core: calculated from counted tasks, not measured")
        met = [report(kernels, weights, step) for weights in _MATMUL_COSTS for step in STEPS]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
