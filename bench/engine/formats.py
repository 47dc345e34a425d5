"""Whole verify steps in each weight format, against the larger of their memory and compute floors."""

from __future__ import annotations

import gc
import statistics
from argparse import ArgumentTypeError, Namespace
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import torch
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.fused import FusedStack
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.probe import GREEDY
from paceline.engine.torch_engine import TorchEngine
from torch import nn

from bench.engine.roofline.probe import PEAKS, Peaks, Probe, Stream
from bench.lib import stats
from bench.lib.progress import log_elapsed, track
from bench.native_peers.llama_cpp.gguf_files import converted

DEFAULT_MODEL = "HuggingFaceTB/SmolLM3-3B"
DEFAULT_FORMATS = ("bf16", "w8a8", "int4")
SCHEMES = {"bf16": "", "int8": "int8", "w8a8": "w8a8", "int4": "int4"}
GGUF_TYPES = ("Q8_0", "Q4_0", "Q4_K_M")
ROWS = (1, 2, 4, 8, 16, 32)
ROWS_WITH_BAR = (1, 8, 16)
BAR = 1.3
CONTEXT = 64
_SESSION = "bench"
_MAX_STREAM_BYTES = 1 << 30  # far larger than the CPU caches
_PROBE_TRIALS = 2  # the best counts, since a disturbed probe would raise the floor


def weight_format(text: str) -> str:
    if text in SCHEMES or text in GGUF_TYPES or Path(text).is_file():
        return text
    raise ArgumentTypeError(f"expected {', '.join([*SCHEMES, *GGUF_TYPES])} or a GGUF file, got {text!r}")


@dataclass(frozen=True, slots=True)
class StepCost:
    """The least work in a step. Arithmetic other than the matmuls' products counts as free."""

    weight_bytes: int  # as packed, with their scales
    kv_bytes_per_token: int
    num_weights: Mapping[str, int]  # by the name of the peak that limits their products

    @classmethod
    def from_engine(cls, engine: TorchEngine, peaks: Peaks) -> StepCost:
        weight_bytes = 0
        num_weights: Counter[str] = Counter()
        for linear in set(_linears(engine._model)):  # noqa: SLF001
            weight_bytes += sum(packed.nbytes for packed in linear._packed)  # noqa: SLF001
            for part in linear._chain:  # noqa: SLF001
                num_weights[peaks.integers if part.block_format else peaks.floats] += part.outputs * linear.in_features
        return cls(weight_bytes, engine.scratch(1).store.position_bytes, num_weights)

    def memory_s(self, rows: int, bytes_per_s: float) -> float:
        return (self.weight_bytes + (CONTEXT + rows) * self.kv_bytes_per_token) / bytes_per_s

    def compute_s(self, rows: int, operations_per_s: Mapping[str, float]) -> float:
        return sum(2 * rows * count / operations_per_s[peak] for peak, count in self.num_weights.items())


def _linears(model: nn.Module) -> Iterator[NativeLinear]:
    for module in model.modules():
        if isinstance(module, NativeLinear):
            yield module
        elif isinstance(module, FusedStack):
            for layer in module._layers:  # noqa: SLF001
                yield from _linears(layer)


def verify_plans(engine: TorchEngine) -> dict[int, StepPlan]:
    """Prefill a session, and return repeatable steps that sample from every row, by row count."""

    def plan(start: int, rows: int, samples: int) -> StepPlan:
        return StepPlan(0, (Slice(_SESSION, start, tuple(range(start, start + rows)), samples, GREEDY, CONTEXT),))

    reserved = engine.reserve(_SESSION, CONTEXT + max(ROWS))
    assert reserved
    engine.step(plan(0, CONTEXT, 0))
    return {rows: plan(CONTEXT, rows, rows) for rows in ROWS}


def judge(name: str, rows: int, samples: Sequence[tuple[float, float, float]]) -> bool:
    """Print and judge samples of a step's time, its memory floor and its compute floor."""
    step_s, memory_s, compute_s = zip(*samples, strict=True)
    label = f"{name}, {rows}-row step"
    floors = f"memory floor {stats.millis(memory_s)}, compute floor {stats.millis(compute_s)}"
    print(f"{label}: ms {stats.millis(step_s)}, {floors}")
    floors_s = [max(pair) for pair in zip(memory_s, compute_s, strict=True)]
    typical_s = statistics.median(floors_s)  # a disturbed probe raises a floor, which would hide a miss
    ratio = stats.ratio(step_s, [min(floor_s, typical_s) for floor_s in floors_s])
    if rows in ROWS_WITH_BAR:
        return stats.at_most(f"{label} / floor", ratio, BAR)
    print(f"{label} / floor: {ratio}", flush=True)
    return True


class FormatBenchmark:
    def __init__(self, arguments: Namespace) -> None:
        kernels = native.find(torch.bfloat16, torch.device("cpu"))
        if not isinstance(kernels, native.Kernels):
            raise SystemExit(f"--formats needs the CPU kernels: {kernels.why}")
        self._arguments = arguments
        self._peaks = PEAKS[kernels.variant.name]
        self._probe = Probe(arguments.threads)
        self._stream_of = cache(partial(Stream, self._probe))  # its buffers are never freed

    def run(self) -> bool:
        met = True
        for name in self._arguments.formats or DEFAULT_FORMATS:
            met &= self._check(Path(name).name, self._load(name))
            gc.collect()  # frees this engine before the next is loaded
        return met

    def _load(self, name: str) -> TorchEngine:
        """Load with a verifier's defaults, and so from its cache of packed weights."""
        model = self._arguments.model
        if name not in SCHEMES:
            model = converted(model, name) if name in GGUF_TYPES else name
        spec = EngineSpec(model, weights=SCHEMES.get(name, ""), threads=self._arguments.threads, kv_tokens=1024)
        engine = load_engine(spec, log_elapsed).engine
        # Other models may have matmuls in torch, or experts that a step does not read.
        if not isinstance(engine, TorchEngine) or engine.prepared.fused_model is None:
            raise SystemExit(f"--formats needs a model that runs wholly on the CPU kernels; {model} does not")
        return engine

    def _check(self, name: str, engine: TorchEngine) -> bool:
        cost = StepCost.from_engine(engine, self._peaks)
        stream = self._stream_of(min(cost.weight_bytes, _MAX_STREAM_BYTES))
        plans = verify_plans(engine)
        samples: dict[int, list[tuple[float, float, float]]] = {rows: [] for rows in plans}
        bandwidths, peaks = [], []
        engine.step(plans[max(ROWS)])  # warm-up
        for _ in track(range(max(self._arguments.repeats, stats.MIN_REPEATS)), name):
            for rows, plan in plans.items():
                trials = range(_PROBE_TRIALS)
                bandwidths.append(max(stream.rate() for _ in trials))
                peaks.append({peak: max(self._probe.peak(peak) for _ in trials) for peak in cost.num_weights})
                step_s = stats.timed(partial(engine.step, plan))
                samples[rows].append((step_s, cost.memory_s(rows, bandwidths[-1]), cost.compute_s(rows, peaks[-1])))
        print(f"{name}: {engine.info.model_id}, {engine.prepared}")
        rates = stats.spread([rate / 1e9 for rate in bandwidths])
        print(f"{name}: {cost.weight_bytes / 1e6:.0f} MB of weights; {rates} GB/s ({stream.description})")
        for peak, count in cost.num_weights.items():
            rates = stats.spread([measured[peak] / 1e12 for measured in peaks])
            print(f"{name}: {count / 1e6:.0f} million weights; {rates} TOP/s ({peak})")
        results = [judge(name, rows, measured) for rows, measured in samples.items()]
        return all(results)
