"""Throughput by number of streams and setting, with its bars and its plot."""

from __future__ import annotations

from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, repeat
from pathlib import Path
from statistics import geometric_mean

from matplotlib.figure import Figure

from bench.lib import stats
from bench.speculation.pair.pairs import log_progress

DEFAULT = "default"
PLAIN = "plain"
PLAIN_BAR = 0.98
FIXED_BAR = 0.97
CALIBRATION_BAR = 0.05


def setting_name(k: int) -> str:
    return f"K = {k}" if k else PLAIN


def mean_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> stats.Interval | float:
    """Return the geometric mean of the pairwise ratios, with an interval if there are enough pairs."""
    if len(numerators) >= stats.MIN_REPEATS:
        return stats.ratio(numerators, denominators)
    return geometric_mean(numerators) / geometric_mean(denominators)


def samples_by_load(arguments: Namespace) -> Iterator[tuple[int, int]]:
    """Pair each number of streams with its number of samples, of which the last repeats."""
    return zip(arguments.streams, chain(arguments.samples, repeat(arguments.samples[-1])), strict=False)


class LoadCurves:
    def __init__(self, title: str) -> None:
        self._title = title
        self._rates: dict[int, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def add(self, num_streams: int, setting: str, tokens_per_s: float) -> None:
        self._rates[num_streams][setting].append(tokens_per_s)
        log_progress(f"{num_streams} streams, {setting}: {tokens_per_s:.1f} tokens/s")

    @property
    def highest_gain(self) -> float:
        return max(float(self._ratio(streams, self._best_fixed(streams))) for streams in self._rates)

    def judge(self) -> bool:
        """Print the throughputs, and judge default settings at every load. Plain decoding counts as a fixed K."""
        met = []
        for streams, rates in self._rates.items():
            figures = ", ".join(f"{name} {geometric_mean(samples):.1f}" for name, samples in sorted(rates.items()))
            print(f"{streams} streams, total tokens/s: {figures}")
            best = self._best_fixed(streams)
            met.append(
                stats.at_least(f"{streams} streams, speed relative to plain", self._ratio(streams, PLAIN), PLAIN_BAR)
            )
            name = f"{streams} streams, speed relative to the best fixed K ({best})"
            met.append(stats.at_least(name, self._ratio(streams, best), FIXED_BAR))
        return all(met)

    def plot(self, path: Path) -> None:
        figure = Figure(figsize=(7, 4.5), layout="constrained")
        panel = figure.subplots()
        for name in sorted({name for rates in self._rates.values() for name in rates}):
            totals = {streams: geometric_mean(rates[name]) for streams, rates in self._rates.items() if name in rates}
            speeds = [total / streams for streams, total in totals.items()]
            is_default = name == DEFAULT
            color, width = ("black", 2.2) if is_default else (None, 1.0)
            panel.plot(list(totals.values()), speeds, "o-", label=name, color=color, linewidth=width, markersize=3)
            for (streams, total), speed in zip(totals.items(), speeds, strict=True) if is_default else ():
                panel.annotate(str(streams), (total, speed), xytext=(4, 4), textcoords="offset points", fontsize=8)
        panel.set(title=self._title, ylabel="tokens/s per request", xlim=(0, None), ylim=(0, None))
        panel.set_xlabel("total tokens/s (labels: number of streams)")
        panel.legend()
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, dpi=110)
        log_progress(f"wrote {path}")

    def _best_fixed(self, streams: int) -> str:
        rates = self._rates[streams]
        return max((name for name in rates if name != DEFAULT), key=lambda name: geometric_mean(rates[name]))

    def _ratio(self, streams: int, baseline: str) -> stats.Interval | float:
        return mean_ratio(self._rates[streams][DEFAULT], self._rates[streams][baseline])
