"""The highest speedup that the measured verify cost allows.

It is the speedup of an oracle that knows which draft tokens will be accepted and splits the output into the cheapest
rounds. A round of k draft tokens costs the measured verify step of k + 1 rows plus k reads of the draft's weights, and
nothing else. Positions where no draft token was checked count as accepted. So it bounds every policy that verifies
chains from this draft model within the measured row counts, and does not depend on the controller under test.
It does not cover n-gram drafts. The shipped drafter's proposals depend on where a round starts, so for it the oracle
takes every draft as accepted and free.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence

import numpy as np

from bench.lib import stats
from bench.speculation.pair.draft_cost import weight_read_s
from bench.speculation.pair.testbed import Testbed
from bench.speculation.pair.workload import Prompt

SHARE_BAR = 0.9
# A curve cut short by late drafts would lower the ceiling and excuse a miss. The shipped drafter proposes 5 at most.
_MIN_ROWS = 8
_MIN_DEMO_ROWS = 6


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


def near_ceiling(reached: float, ceiling: float, bar: float) -> bool:
    """Print the ceiling for a missed bar. Return whether it is below the bar and enough of it is reached."""
    print_ceiling(reached, ceiling, bar)
    return ceiling < bar and stats.at_least("share of the ceiling", reached / ceiling, SHARE_BAR)


async def judge(
    bed: Testbed, name: str, speedups: Mapping[Prompt, float], bar: float, *, temperature: float = 0.0
) -> bool:
    """Judge the median speedup against the bar, then against the ceiling."""
    if stats.at_least(name, stats.median(list(speedups.values())), bar):
        return True
    if bed.arguments.no_ceiling:
        return False
    costs = await bed.verify_costs()
    min_rows = _MIN_DEMO_ROWS if bed.target == "demo" else _MIN_ROWS
    if 1 not in costs or max(costs) < min_rows:
        print(f"  no ceiling: the verify cost could not be measured from 1 to {min_rows} rows")
        return False
    if bed.target == "demo":
        drafts = "drafts free and always accepted"
        rates = [max(rows / cost for rows, cost in costs.items())]
    else:
        draft_s = await weight_read_s(bed)
        drafts = f"the draft model's measured agreement, {1e3 * draft_s:.1f} ms (one weight read) per draft token"
        rates = [oracle_rate((await bed.draft_hits(prompt, temperature))[1:], costs, draft_s) for prompt in speedups]
    print(f"  oracle: the best K up to {max(costs) - 1} in every round, measured verify cost, {drafts}")
    ceiling = statistics.median(rates) * costs[1]
    return near_ceiling(statistics.median(speedups.values()), ceiling, bar)
