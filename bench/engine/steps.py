"""Times matmuls and engine steps against their lower bounds, for each kernel variant that this machine supports.

The matmuls of a whole forward pass are compared with their roofline: the longer of reading the weights at the streaming
bandwidth and computing at the peak rate of the variant's instructions. Both rates are measured just before each timing,
by code that shares nothing with the kernels (roofline/probe.cpp).

A step is a forward pass up to the logits of all its rows. It is compared with its floor: its bare matmuls, fused where
possible, plus one read of the KV cache that it attends to, at the memory copy rate. For the best variant, the floor
uses torch's matmuls where they are faster. Printed without a bar: the floor with the KV cache at the pure read rate,
the same step without native kernels, and transformers' forward pass with its DynamicCache.

Timings that are compared are interleaved, so that load on the machine affects them equally.

Bars (the scalar variant exists only for comparison and has none):
- Matmuls take at most 1.3 times the roofline at 1 and 64 rows, and 1.8 times at 4, 8 and 16, where both limits meet.
- Steps take at most 1.25 times the floor for one session with 1 or 8 tokens at context 256, 1.4 times for many
  sessions, and 1.3 times for many sessions at context 2048.
"""

import gc
import statistics
import sys
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.torch_engine import TorchEngine

from bench.engine.floor import CopyTimer, KernelMatmuls, Work, torch_matmuls, trace_matmuls
from bench.engine.roofline.matmuls import REFERENCE_VARIANT, Roofline
from bench.lib import stats
from bench.lib.arguments import SampleSize, parser
from bench.lib.machine import TORCH, forced_kernels
from bench.lib.progress import track
from bench.lib.report import benchmark_run

GREEDY = SamplingParams(temperature=0)
DTYPE = torch.bfloat16
MIN_FULL_REPEATS = 7


@dataclass(frozen=True, slots=True)
class StepShape:
    """A step in which each of ``sessions`` sessions adds ``tokens`` tokens to ``context`` computed ones."""

    sessions: int
    tokens: int
    context: int

    def __str__(self) -> str:
        return f"{self.sessions} × {self.tokens} at {self.context}"


STEP_BARS = {  # maximum step time over its floor
    StepShape(1, 1, 256): 1.25,
    StepShape(1, 8, 256): 1.25,
    StepShape(8, 8, 256): 1.4,
    StepShape(16, 4, 256): 1.4,
    StepShape(16, 4, 2048): 1.3,
}


def prepare_step(engine: TorchEngine, shape: StepShape) -> tuple[Work, int]:
    """Return a function that runs the step on a synthetic context, and the bytes of KV cache that it attends to."""
    session_kv_tokens = -(-(shape.context + shape.tokens) // 16) * 16  # whole KV pages
    scratch = engine.scratch(shape.sessions * session_kv_tokens)
    tokens = tuple(range(5, 5 + shape.tokens))
    slices = []
    for number in range(shape.sessions):
        scratch.add_session(str(number), shape.context, shape.tokens)
        slices.append(Slice(str(number), shape.context, tokens, shape.tokens, GREEDY, 1))
    plan = StepPlan(0, tuple(slices))
    kv_bytes = shape.sessions * (shape.context + shape.tokens) * scratch.store.position_bytes
    return lambda: engine.forward(plan, scratch), kv_bytes


class StepBenchmark:
    def __init__(self, arguments: Namespace) -> None:
        torch.set_num_threads(arguments.threads)
        self._arguments = arguments
        self._repeats = max(arguments.repeats, stats.MIN_REPEATS if arguments.quick else MIN_FULL_REPEATS)
        self._model = load_model(resolver.fetch(arguments.model), dtype=DTYPE).eval()
        self._matmuls = trace_matmuls(self._model)
        self._roofline = Roofline(self._matmuls, DTYPE.itemsize, arguments.threads)
        self._copy_timer = CopyTimer()
        with forced_kernels(TORCH):
            self._torch_engine = self._load_engine()

    def run(self) -> bool:
        """Measure every selected variant, and return whether none regressed."""
        self._roofline.print_peaks(self._repeats)
        names = [variant.name for variant in native.variants()]
        if not names:
            return self._check_steps(TORCH, self._torch_engine, None, with_torch=True)
        selected = [name for name in names if name in (self._arguments.variant or names)]
        if not selected:
            raise SystemExit(f"--variant: expected one of {', '.join(names)}")
        results = [self._check_variant(name, is_best=name == names[0]) for name in selected]
        return all(results)

    def _load_engine(self) -> TorchEngine:
        spec = EngineSpec(model=self._arguments.model, threads=self._arguments.threads, kv_tokens=1024)
        engine = load_engine(spec).engine
        if not isinstance(engine, TorchEngine):
            raise SystemExit("--model: this benchmark needs a real model")
        return engine

    def _check_variant(self, name: str, *, is_best: bool) -> bool:
        with forced_kernels(name):
            kernels = native.find(DTYPE, torch.device("cpu"))
            if not isinstance(kernels, native.Kernels):
                print(f"{name}: {kernels.why}")
                return False
            matmuls = KernelMatmuls(self._matmuls, kernels)
            met = self._roofline.check(matmuls, name, self._repeats)
            if name == REFERENCE_VARIANT:
                return met
            engine = self._load_engine()
            numerics = (f"{key} {engine.info.numerics[key]}" for key in ("matmul", "attention", "fused_layers"))
            print(f"{engine.info.model_id}, {name}: {', '.join(numerics)}")
            met &= self._check_steps(name, engine, matmuls, with_torch=is_best)
            if is_best:
                self._compare_with_torch(engine)
                for tokens in (1, 8):
                    self._compare_with_transformers(engine, StepShape(1, tokens, 256))
            return met

    def _check_steps(self, name: str, engine: TorchEngine, matmuls: KernelMatmuls | None, *, with_torch: bool) -> bool:
        """Compare every step shape with its floor, which uses the faster of ``matmuls`` and, if included, torch's."""
        met = True
        for shape in STEP_BARS:
            gc.collect()
            rows = shape.sessions * shape.tokens
            backends = {} if matmuls is None else {"kernels": matmuls.work(rows)}
            if with_torch:
                backends |= torch_matmuls(self._matmuls, rows, DTYPE)
            met &= self._check_step(f"{name}, {shape}", engine, shape, backends)
        return met

    def _check_step(self, name: str, engine: TorchEngine, shape: StepShape, backends: dict[str, Work]) -> bool:
        step, kv_bytes = prepare_step(engine, shape)
        matmul_timers = {f"matmuls by {backend}": partial(stats.timed, work) for backend, work in backends.items()}
        timers: dict[str, Callable[[], float]] = {
            "step": partial(stats.timed, step),
            **matmul_timers,
            "KV copy": lambda: self._copy_timer.seconds(kv_bytes),
            "KV read": lambda: kv_bytes / self._roofline.stream.rate(),
        }
        for timer in timers.values():  # warm-up
            timer()
        seconds: dict[str, list[float]] = {label: [] for label in timers}
        for _ in track(range(self._repeats), name):
            for label, timer in timers.items():
                seconds[label].append(timer())
        print(f"{name}: ms " + ", ".join(f"{label} {stats.millis(times)}" for label, times in seconds.items()))
        fastest = min(matmul_timers, key=lambda label: statistics.median(seconds[label]))

        def step_over_floor(kv_label: str) -> stats.Interval:
            floor_s = [sum(parts) for parts in zip(seconds[fastest], seconds[kv_label], strict=True)]
            return stats.ratio(seconds["step"], floor_s)

        print(f"{name}, step / ({fastest} + KV read): {step_over_floor('KV read')}")
        return stats.goal_at_most(f"{name}, step / floor", step_over_floor("KV copy"), STEP_BARS[shape])

    def _compare_with_torch(self, engine: TorchEngine) -> None:
        for shape in STEP_BARS:
            steps = [prepare_step(candidate, shape)[0] for candidate in (self._torch_engine, engine)]
            torch_s, native_s = stats.interleaved(self._repeats, *steps)
            print(f"{shape}: step without native kernels / step {stats.ratio(torch_s, native_s)}", flush=True)

    def _compare_with_transformers(self, engine: TorchEngine, shape: StepShape) -> None:
        tokens = torch.arange(5, 5 + shape.tokens)[None]
        with torch.inference_mode():
            cache = self._model(torch.arange(5, 5 + shape.context)[None], use_cache=True).past_key_values

        @torch.inference_mode()
        def transformers_step() -> None:
            self._model(tokens, past_key_values=cache, use_cache=True)
            cache.crop(-shape.tokens)

        transformers_s, step_s = stats.interleaved(self._repeats, transformers_step, prepare_step(engine, shape)[0])
        print(
            f"{shape}: ms transformers {stats.millis(transformers_s)}, step {stats.millis(step_s)}, "
            f"transformers / step {stats.ratio(transformers_s, step_s)}",
            flush=True,
        )


def main() -> int:
    options = parser(__doc__)
    options.add_argument(
        "--repeats", type=int, default=SampleSize(9, quick=5), help="timings per case (default: %(default)s)"
    )
    options.add_argument("--variant", action="append", help="kernel variant to measure; repeatable (default: all)")
    with benchmark_run(options) as arguments:
        met = StepBenchmark(arguments).run()
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
