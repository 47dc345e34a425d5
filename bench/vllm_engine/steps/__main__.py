"""Checks the estimate of GPU step times that `serve` and `advise --gpu` use. Needs no GPU.

kernels  Each measured card's constants are fitted again to NVIDIA's published timings of single kernels.
         Bar: the constants in the source are within 2 % of the fit.
models   The estimate is compared with published timings of whole models, to which nothing was fitted.
"""

import statistics
import sys
from dataclasses import astuple
from typing import NamedTuple

from paceline.local.gpu.cards import CARDS, Kernels
from paceline.local.gpu.step_time import GpuModel

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from bench.vllm_engine.steps import kernel_fit
from bench.vllm_engine.steps.models import LLAMA_8B, LLAMA_70B, QWEN3_32B

MAX_ROUNDING = 0.02
_H100 = CARDS["h100-sxm"]
_H200 = CARDS["h200"]
_SGLANG = "https://docs.sglang.io/advanced_features/speculative_decoding.html"
_VLLM = "https://buildkite.com/vllm/performance-benchmark/builds/9515"
_SSD = "arXiv 2603.03251"


class Published(NamedTuple):
    name: str
    model: GpuModel
    requests: int
    context_tokens: int  # of each, on average; assumed where the source gives none, which changes under 1 %
    step_s: float
    source: str


PUBLISHED = (
    Published("Llama 3.1 8B on one H100, SGLang", GpuModel(LLAMA_8B, _H100), 1, 400, 1 / 158.34, _SGLANG),
    Published("Llama 3.1 8B on one H200, vLLM", GpuModel(LLAMA_8B, _H200), 8, 96, 0.8334 / 128, _VLLM),
    Published("Llama 3 70B on four H200, vLLM", GpuModel(LLAMA_70B, _H200, 4), 8, 96, 2.0775 / 128, _VLLM),
    Published("Llama 3.1 70B on four H100, SSD's engine", GpuModel(LLAMA_70B, _H100, 4), 1, 400, 1 / 54.7, _SSD),
    Published("Qwen3 32B on four H100, SSD's engine", GpuModel(QWEN3_32B, _H100, 4), 1, 400, 1 / 88.8, _SSD),
)


def check_kernels() -> bool:
    print(f"\nkernels, from {kernel_fit.TIMINGS}")
    differences = []
    for key in kernel_fit.SYSTEMS:
        card = CARDS[key]
        fitted, matmul_error, attention_error = kernel_fit.fit(key, card)
        print(
            f"{card.name}: matmul from {fitted.shortest_matmul_s * 1e6:.2f} µs, at {fitted.weight_read_share:.3f} of "
            f"the bandwidth and {fitted.compute_share:.2f} of the arithmetic rate; median error {matmul_error:.0%}"
        )
        print(
            f"  attention from {fitted.shortest_attention_s * 1e6:.1f} µs, at {fitted.kv_read_share:.3f} of the "
            f"bandwidth; median error {attention_error:.0%}"
        )
        for ranks, (shortest_s, bytes_per_s) in fitted.all_reduce.items():
            print(f"  all-reduce of {ranks} from {shortest_s * 1e6:.2f} µs, at {bytes_per_s / 1e9:.3g} GB/s")
        pairs = zip(_constants(card.kernels), _constants(fitted), strict=True)
        differences += [abs(used / found - 1) for used, found in pairs]
    return stats.at_most(
        "largest difference between the source's constants and the fit", max(differences), MAX_ROUNDING
    )


def _constants(kernels: Kernels) -> list[float]:
    return [*astuple(kernels)[:-1], *(value for one in kernels.all_reduce.values() for value in one)]


def compare_models() -> None:
    print("\nwhole models, plain decoding")
    errors = []
    for one in PUBLISHED:
        estimate_s = one.model.step_s(one.requests, one.requests * one.context_tokens)
        errors.append(estimate_s / one.step_s - 1)
        print(
            f"{one.name}, {one.requests} at a time: estimated {estimate_s * 1e3:.1f} ms, "
            f"published {one.step_s * 1e3:.1f} ms, error {errors[-1]:+.0%} ({one.source})"
        )
    print(f"mean absolute error: {statistics.fmean(map(abs, errors)):.0%}; largest: {max(map(abs, errors)):.0%}")


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments:
        met = check_kernels()
        compare_models()
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
