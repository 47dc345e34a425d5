"""Times the verifier's draft scheduler on recorded confidences, with a budget for half of the tokens."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from functools import partial
from itertools import cycle, islice

from paceline.speculation.cost import CostCurve
from paceline.speculation.draft_scheduler import DraftOffer, select

from bench.lib import stats
from bench.speculation.replay.engine import Curve
from bench.speculation.replay.recording import Recording

BAR = 0.01
NUM_DRAFTS = 8  # per request; more than drafters send under load
_NUM_STEPS = 50


def judge_scheduling_time(recording: Recording, curve: Curve, loads: Sequence[int]) -> bool:
    """Judge the highest ratio, over the loads, of the median scheduling time to that of the scheduled step."""
    tops = [position.probabilities[0] for output in recording for position in output]
    drafts = cycle([tuple(tops[start : start + NUM_DRAFTS]) for start in range(len(tops) - NUM_DRAFTS)])
    shares = []
    for num_streams in loads:
        step_curve = CostCurve(curve)
        counts: list[int] = []

        def schedule(confidences: Sequence[Sequence[float]], into: list[int]) -> None:
            offers = [DraftOffer(NUM_DRAFTS, confidence) for confidence in confidences]
            into.append(sum(select(offers, NUM_DRAFTS * len(offers) // 2)))

        batches = (list(islice(drafts, num_streams)) for _ in range(_NUM_STEPS))
        seconds = statistics.median(stats.timed(partial(schedule, batch, counts)) for batch in batches)
        shares.append(seconds / step_curve.seconds(num_streams + statistics.median(counts)))
    print(f"scheduling {NUM_DRAFTS} draft tokens for each of {loads[-1]} streams takes {1e6 * seconds:.0f} us")
    return stats.at_most("scheduling time as a share of a step, at the worst load", max(shares), BAR)
