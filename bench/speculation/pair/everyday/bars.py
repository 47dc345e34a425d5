"""Judges whole requests. Each function prints its figures, and returns whether they meet their bars."""

from __future__ import annotations

import re
import statistics

from bench.everyday import figures
from bench.everyday.collector import Samples
from bench.everyday.options import BF16, Q4_K_M
from bench.lib import stats
from bench.speculation.pair.pairs import check_identical

K = 4
PLAIN_BARS = {BF16: 1.9, Q4_K_M: 1.35}
SLOWEST_BAR = 1.0
RELEASE_BAR = 1.3
PREVIOUS_BAR = 1.0
ESTIMATE_ERROR_BAR = 0.15
SHIPPED_DRAFT_BAR = 1.2
GIVEN_DRAFT_BAR = 1.1
OTHER_TARGET_BAR = 0.99
_ESTIMATE = re.compile(r"for an estimated (\d+\.\d+) times the speed")


def judge_speed(samples: Samples, weights: str) -> bool:
    met = True
    if "plain" in samples:
        speedups = figures.compare(samples, "default", "plain")
        met &= stats.at_least("median speedup", stats.median(speedups), PLAIN_BARS[weights])
        met &= stats.at_least("speedup of the slowest conversation", min(speedups), SLOWEST_BAR)
    if "release" in samples:
        ratios = figures.compare(samples, "default", "release")
        met &= stats.at_least("speed as a multiple of the release's", stats.median(ratios), RELEASE_BAR)
    if "previous" in samples:
        ratios = figures.compare(samples, "default", "previous")
        met &= stats.at_least("speed relative to the last release", stats.median(ratios), PREVIOUS_BAR)
    if "untuned" in samples:
        figures.compare(samples, "untuned", "plain")
        figures.compare(samples, "default", "untuned")
    return met


def judge_estimate(samples: Samples) -> bool:
    """If the server's starts printed different estimates, the worst counts."""
    pairs = zip(samples["default"], samples["plain"], strict=True)
    speedup = statistics.median(default.rate / plain.rate for default, plain in pairs)
    estimates = sorted({text for sample in samples["default"] for text in _ESTIMATE.findall(sample.origin)})
    print(f"printed estimate: {', '.join(estimates) or 'none'}; measured {speedup:.3g}")
    error = max((abs(float(estimate) / speedup - 1) for estimate in estimates), default=None)
    return stats.at_most("relative error of the estimate", error, ESTIMATE_ERROR_BAR)


def judge_accepted_length(samples: Samples, bar: float) -> bool:
    """``samples`` has the draft to judge, and then the untuned one."""
    label = "accepted length as a multiple of the untuned draft's"
    lengths = []
    for name, group in samples.items():
        found = [sample.accepted_length for sample in group if sample.accepted_length]
        if len(found) < len(group):
            print(f"{name}: no draft was verified in {len(group) - len(found)} conversations")
            return stats.at_least(label, None, bar)
        print(f"accepted length, {name}: {stats.spread(found)}")
        figures.print_origins(group)
        lengths.append(found)
    return stats.at_least(label, stats.median([one / other for one, other in zip(*lengths, strict=True)]), bar)


def judge_tokens(samples: Samples) -> bool:
    """Compare this checkout's sides with plain decoding. Another release may round differently."""
    if "plain" not in samples:
        return True
    groups = [group for name, group in samples.items() if name not in ("plain", "release", "previous")]
    pairs = [pair for group in groups for pair in zip(samples["plain"], group, strict=True)]
    comparable = [(plain, other) for plain, other in pairs if plain.day == other.day]
    if len(comparable) < len(pairs):
        print(f"{len(pairs) - len(comparable)} responses are of another day than plain decoding's, and not compared")
    return check_identical(comparable)
