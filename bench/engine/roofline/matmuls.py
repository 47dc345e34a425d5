"""Compares a model's matmuls with their roofline: the longer of the time to read the weights and to compute."""

from collections.abc import Sequence
from dataclasses import dataclass

from bench.engine.floor import KernelMatmuls, Matmul
from bench.engine.roofline.probe import PEAKS, Probe, Stream
from bench.lib import stats
from bench.lib.progress import track

REFERENCE_VARIANT = "scalar"  # exists only for comparison, so it has no bars
BARS = {1: 1.3, 4: 1.8, 8: 1.8, 16: 1.8, 64: 1.3}  # maximum time over the roofline, by number of rows
RIDGE_AIM = 1.4  # the goal for row counts at which the memory and compute limits meet


@dataclass(frozen=True, slots=True)
class PassCost:
    """The work in all matmuls of one forward pass."""

    num_weights: int
    weight_bytes: int

    @classmethod
    def from_matmuls(cls, matmuls: Sequence[Matmul], bytes_per_weight: int) -> PassCost:
        num_weights = sum(matmul.n * matmul.k for matmul in matmuls)
        return cls(num_weights, num_weights * bytes_per_weight)

    def read_s(self, bytes_per_s: float) -> float:
        """Each weight is read once, whatever the number of rows."""
        return self.weight_bytes / bytes_per_s

    def compute_s(self, rows: int, operations_per_s: float) -> float:
        """Each weight takes two operations per row: a multiplication and an addition."""
        return 2 * self.num_weights * rows / operations_per_s


class Roofline:
    """Measures the machine's limits again before every timing, because they drift on a shared machine."""

    def __init__(self, matmuls: Sequence[Matmul], bytes_per_weight: int, threads: int) -> None:
        self._cost = PassCost.from_matmuls(matmuls, bytes_per_weight)
        self._probe = Probe(threads)
        self.stream = Stream(self._probe, self._cost.weight_bytes)

    def print_peaks(self, repeats: int) -> None:
        rates = [self.stream.rate() / 1e9 for _ in range(repeats)]
        print(f"reading {self.stream.size / 1e6:.0f} MB: {_format_rates(rates)} GB/s ({self.stream.description})")
        for name in self._probe.names:
            rates = [self._probe.peak(name) / 1e9 for _ in range(repeats)]
            print(f"peak arithmetic, {name}: {_format_rates(rates)} GOP/s", flush=True)

    def check(self, matmuls: KernelMatmuls, variant: str, repeats: int) -> bool:
        """Print a variant's time over the roofline for each row count, and return whether none regressed."""
        met = True
        for rows, bar in BARS.items():
            name = f"{variant}, matmuls of {rows} rows"
            ratio = self._time_over_roofline(name, matmuls, PEAKS[variant].floats, rows, repeats)
            if variant == REFERENCE_VARIANT:
                print(f"{name} / roofline: {ratio}", flush=True)
            else:
                aim = "" if bar < RIDGE_AIM else f" (aim {RIDGE_AIM:g})"
                met &= stats.goal_at_most(f"{name} / roofline{aim}", ratio, bar)
        return met

    def _time_over_roofline(
        self, name: str, matmuls: KernelMatmuls, peak: str, rows: int, repeats: int
    ) -> stats.Interval:
        work = matmuls.work(rows)
        work()
        matmul_s, read_s, compute_s = [], [], []
        for _ in track(range(repeats), name):
            read_s.append(self._cost.read_s(self.stream.rate()))
            compute_s.append(self._cost.compute_s(rows, self._probe.peak(peak)))
            matmul_s.append(stats.timed(work))
        print(
            f"{name}: ms {stats.millis(matmul_s)}, memory limit {stats.millis(read_s)}, "
            f"compute limit {stats.millis(compute_s)}"
        )
        return stats.ratio(matmul_s, [max(limits) for limits in zip(read_s, compute_s, strict=True)])


def _format_rates(rates: Sequence[float]) -> str:
    return f"{stats.spread(rates)}, best {max(rates):.4g}"
