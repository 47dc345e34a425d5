"""What products and steps cost beside the least they could cost, for each variant of the kernels this machine can run.

Products of a whole forward pass, beside their roofline: reading the weights at a stream's rate, or multiplying and
adding at the peak of the variant's instructions, whichever takes longer. Both rates are measured just before each of
the products, by code that shares nothing with the kernels (``roofline/probe.cpp``). The bars: 1.3 rooflines at 1
and 64 rows, 1.8 at 4, 8 and 16, where both limits meet. The scalar variant, there to be compared with, has none.

Steps (a forward pass up to the logits of all its rows), beside their floor: their bare products, as few as can be, and
one read of the KV they attend to, at the rate at which memory is copied; beside the best variant the products are
torch's where these are faster. The bars: 1.25 floors for one session's 1 and 8 tokens at context 256, 1.4 for many
sessions, 1.3 for many with a long context. Without a bar: KV read at the rate at which memory is only read, the same
step on torch alone, and transformers' own forward pass with its DynamicCache.

All that is compared is timed in turn, so that a busy machine is busy for everybody.
"""

from __future__ import annotations

import gc
import statistics
import sys
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass

import torch
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.loader import resolver
from paceline.engine.loader.hugging_face import load_model
from paceline.engine.torch_engine import TorchEngine
from paceline.types.params import SamplingParams

from bench.engine.floor import Copy, KernelProducts, Work, products_of, torch_products
from bench.engine.roofline.products import UNBOUND, Roofline
from bench.lib import stats
from bench.lib.arguments import parser
from bench.lib.machine import TORCH, forced_kernels
from bench.lib.report import benchmark_run

GREEDY = SamplingParams(temperature=0)
DTYPE = torch.bfloat16
LEAST_REPEATS = 7


@dataclass(frozen=True, slots=True)
class Shape:
    """A step: so many tokens of each of so many sessions, each after ``context``."""

    sessions: int
    tokens: int
    context: int
    bar: float

    def __str__(self) -> str:
        return f"{self.sessions} × {self.tokens} at {self.context}"


SHAPES = (
    Shape(1, 1, 256, 1.25),
    Shape(1, 8, 256, 1.25),
    Shape(8, 8, 256, 1.4),
    Shape(16, 4, 256, 1.4),
    Shape(16, 4, 2048, 1.3),
)


def step_of(engine: TorchEngine, shape: Shape) -> tuple[Callable[[], object], int]:
    """The step of a shape on made-up histories, and the bytes of KV it attends to."""
    room = -(-(shape.context + shape.tokens) // 16) * 16
    scratch = engine.scratch(shape.sessions * room)
    slices = []
    for number in range(shape.sessions):
        scratch.add_session(str(number), shape.context, shape.tokens)
        tokens = tuple(5 + i for i in range(shape.tokens))
        slices.append(Slice(str(number), shape.context, tokens, shape.tokens, GREEDY, 1))
    plan = StepPlan(0, tuple(slices))
    position = scratch.store.position_bytes
    return lambda: engine.forward(plan, scratch), shape.sessions * (shape.context + shape.tokens) * position


class Bench:
    """A model's products and steps on one variant after the other."""

    def __init__(self, arguments: Namespace) -> None:
        torch.set_num_threads(arguments.threads)
        self.arguments, self.repeats = arguments, max(arguments.repeats, LEAST_REPEATS)
        self.model = load_model(resolver.fetch(arguments.model), dtype=DTYPE).eval()
        self.products = products_of(self.model)
        self.roofline = Roofline(self.products, DTYPE.itemsize, arguments.threads)
        self.copy = Copy()
        with forced_kernels(TORCH):
            self.torchs = self.load()

    def load(self) -> TorchEngine:
        """The engine as it would serve."""
        spec = EngineSpec(model=self.arguments.model, threads=self.arguments.threads, kv_tokens=1024)
        engine = load_engine(spec).engine
        if not isinstance(engine, TorchEngine):
            raise SystemExit("bench.engine.steps needs a real model")
        return engine

    def run(self) -> bool:
        """Print everything; whether all bars are met."""
        self.roofline.describe(self.repeats)
        names = [variant.name for variant in native.variants()]
        met = True
        for name in names:
            if name in (self.arguments.variant or names):
                met &= self.variant(name, best=name == names[0])
        return met if names else self.steps(TORCH, self.torchs, None, with_torch=True)

    def variant(self, name: str, *, best: bool) -> bool:
        """Print one variant's products and steps; whether its bars are met."""
        with forced_kernels(name):
            kernels = native.find(DTYPE, torch.device("cpu"))
            if not isinstance(kernels, native.Kernels):
                print(f"{name}: {kernels.why}")
                return False
            ours = KernelProducts(self.products, kernels)
            met = self.roofline.bars(ours, name, self.repeats)
            if name == UNBOUND:
                return met
            engine = self.load()
            print(f"{engine.info.model_id}, {name}: " + ", ".join(
                f"{fact} {engine.info.numerics[fact]}" for fact in ("matmul", "attention", "fused_layers")
            ))  # fmt: skip
            met &= self.steps(name, engine, ours, with_torch=best)
            if best:
                self.beside_others(engine)
            return met

    def steps(self, name: str, engine: TorchEngine, ours: KernelProducts | None, *, with_torch: bool) -> bool:
        """Print steps beside their floor: products by ``ours`` or, if torch's count too, by the faster of both."""
        met = True
        for shape in SHAPES:
            gc.collect()
            rows = shape.sessions * shape.tokens
            ways = {} if ours is None else {"kernels": ours.of(rows)}
            if with_torch:
                ways |= torch_products(self.products, rows, DTYPE)
            met &= self._against_floor(f"{name}, {shape}", engine, shape, ways)
        return met

    def _against_floor(self, name: str, engine: TorchEngine, shape: Shape, ways: dict[str, Work]) -> bool:
        step, kv_bytes = step_of(engine, shape)
        works: dict[str, Callable[[], float]] = {
            "step": lambda: stats.timed(step),
            **{f"products by {way}": lambda work=work: stats.timed(work) for way, work in ways.items()},  # type: ignore[misc]
            "KV copied": lambda: self.copy.seconds(kv_bytes),
            "KV read": lambda: kv_bytes / self.roofline.stream.rate(),
        }
        for work in works.values():
            work()
        seconds: dict[str, list[float]] = {each: [] for each in works}
        for _ in range(self.repeats):
            for each, timing in works.items():
                seconds[each].append(timing())
        print(f"{name}: ms " + ", ".join(f"{each} {stats.millis(taken)}" for each, taken in seconds.items()))
        best = min(seconds, key=lambda each: statistics.median(seconds[each]) if "products" in each else float("inf"))
        over = {
            read: stats.ratio(seconds["step"], [sum(both) for both in zip(seconds[best], seconds[read], strict=True)])
            for read in ("KV copied", "KV read")
        }
        print(f"{name}, step / {best} and KV read once: {over['KV read']}")
        return stats.at_most(f"{name}, step / floor", over["KV copied"], shape.bar)

    def beside_others(self, engine: TorchEngine) -> None:
        """Print steps beside torch's alone, and beside transformers'."""
        for shape in SHAPES:
            works = [step_of(each, shape)[0] for each in (self.torchs, engine)]
            theirs, mine = stats.interleaved(self.repeats, *works)
            print(f"{shape}: on torch alone / step {stats.ratio(theirs, mine)}", flush=True)
        for tokens in (1, 8):
            self._beside_transformers(engine, Shape(1, tokens, 256, 0))

    def _beside_transformers(self, engine: TorchEngine, shape: Shape) -> None:
        drafts = torch.arange(5, 5 + shape.tokens)[None]
        with torch.inference_mode():
            cache = self.model(torch.arange(5, 5 + shape.context)[None], use_cache=True).past_key_values

        @torch.inference_mode()
        def own() -> None:
            self.model(drafts, past_key_values=cache, use_cache=True)
            cache.crop(-shape.tokens)

        theirs, mine = stats.interleaved(self.repeats, own, step_of(engine, shape)[0])
        print(f"{shape}: ms transformers {stats.millis(theirs)}, step {stats.millis(mine)}, "
              f"transformers / step {stats.ratio(theirs, mine)}", flush=True)  # fmt: skip


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--repeats", type=int, default=9, help="timings of each work, in turn (default: 9)")
    options.add_argument("--variant", action="append", help="of the kernels; may be repeated (default: all)")
    with benchmark_run(options) as arguments:
        met = Bench(arguments).run()
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
