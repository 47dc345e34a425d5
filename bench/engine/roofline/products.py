"""A model's products beside their roofline: reading the weights, or multiplying and adding, whichever takes longer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from bench.engine.floor import KernelProducts, Product
from bench.engine.roofline.probe import Probe, Stream
from bench.lib import stats

# The kernels' variants, and which of the probe's peaks is theirs.
PEAKS = {"avx512bf16": "avx512 bf16", "avx512": "avx512", "avx2": "avx2", "neon": "neon", "scalar": "scalar"}
UNBOUND = "scalar"  # this variant is there to be compared with
BARS = {1: 1.3, 4: 1.8, 8: 1.8, 16: 1.8, 64: 1.3}  # of products over their roofline, by rows
AIM = 1.4  # where both limits meet


@dataclass(frozen=True, slots=True)
class Pass:
    """All products of one forward pass."""

    weights: int  # each multiplied and added once for a row
    weight_bytes: int  # each read once, however many rows there are

    @classmethod
    def of(cls, products: Sequence[Product], bytes_each: int) -> Pass:
        """``bytes_each``: of a weight."""
        weights = sum(product.n * product.k for product in products)
        return cls(weights, weights * bytes_each)

    def reading_s(self, bytes_per_s: float) -> float:
        """Seconds of reading all weights."""
        return self.weight_bytes / bytes_per_s

    def computing_s(self, rows: int, operations_per_s: float) -> float:
        """Seconds of all multiplications and additions, each an operation."""
        return 2 * self.weights * rows / operations_per_s


class Roofline:
    """What this machine could do with a model's products, measured again whenever it is asked for."""

    def __init__(self, products: Sequence[Product], bytes_each: int, threads: int) -> None:
        self.whole = Pass.of(products, bytes_each)
        self.probe = Probe(threads)
        self.stream = Stream(self.probe, self.whole.weight_bytes)

    def describe(self, repeats: int) -> None:
        """Print every rate there is."""
        rates = [self.stream.rate() / 1e9 for _ in range(repeats)]
        print(f"reading {self.stream.size / 1e6:.0f} MB: {_rate(rates)} GB/s ({self.stream.told})")
        for name in self.probe.names:
            rates = [self.probe.peak(name) / 1e9 for _ in range(repeats)]
            print(f"multiplying and adding, {name}: {_rate(rates)} billion/s", flush=True)

    def bars(self, products: KernelProducts, variant: str, repeats: int) -> bool:
        """Print a variant's products of several row counts beside their roofline; whether the bars are met."""
        met = True
        for rows, bar in BARS.items():
            ratio = self._over(products, variant, rows, repeats)
            name = f"{variant}, products of {rows} rows / roofline"
            if variant == UNBOUND:
                print(f"{name}: {ratio}", flush=True)
            else:
                met &= stats.at_most(name if bar < AIM else f"{name} (aim {AIM:g})", ratio, bar)
        return met

    def _over(self, products: KernelProducts, variant: str, rows: int, repeats: int) -> stats.Interval:
        work = products.of(rows)
        work()
        taken, reading, computing = [], [], []
        for _ in range(repeats):
            reading.append(self.whole.reading_s(self.stream.rate()))
            computing.append(self.whole.computing_s(rows, self.probe.peak(PEAKS[variant])))
            taken.append(stats.timed(work))
        told = (stats.millis(each) for each in (taken, reading, computing))
        print("{}, products of {} rows: ms {}, reading {}, computing {}".format(variant, rows, *told))
        return stats.ratio(taken, [max(both) for both in zip(reading, computing, strict=True)])


def _rate(rates: Sequence[float]) -> str:
    return f"{stats.spread(rates)}, best {max(rates):.4g}"
