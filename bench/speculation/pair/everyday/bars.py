"""Judges whole requests. Each function prints its figures, and returns whether they meet their bars."""

import re
import statistics

from bench.everyday import figures
from bench.everyday.collector import Samples
from bench.everyday.options import BF16, Q4_K_M, TARGET
from bench.lib import stats
from bench.speculation.pair.pairs import check_identical

PLAIN_BARS = {BF16: 1.9, Q4_K_M: 1.35}
OTHER_PLAIN_BAR = 1.0
SLOWEST_BAR = 1.0
UNSEEN_TARGET = "allenai/OLMo-2-0425-1B-Instruct"  # its family wrote none of the draft's training text
PREVIOUS_BARS = {TARGET: 1.1, UNSEEN_TARGET: 1.25}
OTHER_PREVIOUS_BAR = 1.0
ADDED_MEMORY_BAR_MB = 250
ESTIMATE_ERROR_BAR = 0.15
_ESTIMATE = re.compile(r"for an estimated (\d+\.\d+) times the speed")


def judge_speedup(samples: Samples, goal: float) -> bool:
    speedups = figures.compare(samples, "default", "plain")
    met = stats.goal_at_least("median speedup", stats.median(speedups), goal)
    return stats.goal_at_least("speedup of the slowest conversation", min(speedups), SLOWEST_BAR) and met


def judge_gain(samples: Samples, model: str) -> bool:
    figures.print_same_answers(samples, "default", "previous")
    ratios = figures.compare(samples, "default", "previous")
    goal = PREVIOUS_BARS.get(model, OTHER_PREVIOUS_BAR)
    return stats.goal_at_least("speed relative to the last release", stats.median(ratios), goal)


def judge_draft_memory(samples: Samples) -> bool:
    """Compare the largest size of each side's draft worker after a response."""
    sizes = {name: max(sample.draft_worker_mb or 0 for sample in group) for name, group in samples.items()}
    print(f"draft worker: {sizes['default']:.0f} MB, against {sizes['previous']:.0f} MB")
    added_mb = round(sizes["default"] - sizes["previous"]) if all(sizes.values()) else None
    return stats.at_most("added MB of the draft worker", added_mb, ADDED_MEMORY_BAR_MB)


def judge_estimate(samples: Samples) -> bool:
    """If the server's starts printed different estimates, the worst counts."""
    pairs = zip(samples["default"], samples["plain"], strict=True)
    speedup = statistics.median(default.rate / plain.rate for default, plain in pairs)
    estimates = sorted({text for sample in samples["default"] for text in _ESTIMATE.findall(sample.origin)})
    print(f"printed estimate: {', '.join(estimates) or 'none'}; measured {speedup:.3g}")
    error = max((abs(float(estimate) / speedup - 1) for estimate in estimates), default=None)
    return stats.goal_at_most("relative error of the estimate", error, ESTIMATE_ERROR_BAR)


def judge_tokens(samples: Samples) -> bool:
    return check_identical(list(zip(samples["plain"], samples["default"], strict=True)))
