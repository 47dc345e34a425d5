"""The highest speedup that the measured verify cost allows.

It is the speedup of an oracle that knows which draft tokens will be accepted and splits the output into the cheapest
rounds. A round of k draft tokens costs the measured verify step of k + 1 rows plus k steps of the draft model, and
nothing else. So it bounds every policy that verifies chains from this draft model within the measured row counts, and
does not depend on the controller under test. It does not cover n-gram drafts.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np


def oracle_rate(hits: Sequence[bool], verify_s: Mapping[int, float], draft_s: float) -> float:
    """Return the tokens/s of the cheapest split into rounds. Unmeasured row counts are interpolated."""
    measured = sorted(verify_s)
    costs = np.interp(range(1, measured[-1] + 1), measured, [verify_s[rows] for rows in measured])
    rounds = [float(cost) + k * draft_s for k, cost in enumerate(costs)]
    best = [0.0] + [math.inf] * len(hits)
    for start in range(len(hits)):
        for k in range(min(len(rounds), len(hits) - start)):
            # A longer round may be cheaper where it fills a kernel's tile.
            best[start + k + 1] = min(best[start + k + 1], best[start] + min(rounds[k:]))
            if not hits[start + k]:
                break
    return len(hits) / best[-1]


def print_costs(verify_s: Mapping[int, float]) -> None:
    print("verify wait by rows, ms: " + ", ".join(f"{rows}: {1e3 * cost:.1f}" for rows, cost in verify_s.items()))


def print_ceiling(reached: float, ceiling: float, bar: float) -> None:
    reach = "out of" if ceiling < bar else "within"
    print(f"  ceiling {ceiling:.3g}, {reached / ceiling:.2f} of it reached; the bar is {reach} reach", flush=True)
