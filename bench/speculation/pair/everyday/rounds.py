"""The time of a served round by its rows, as the client sees it, with drafts that cost no model's time.

A first, uncached answer gives the prefill time. The request is then repeated at each K, with drafts from that answer.
"""

import secrets
import statistics
from collections.abc import Mapping, Sequence
from itertools import pairwise

from bench.everyday.client import Sample
from bench.everyday.collector import Collector
from bench.everyday.sides import Server, Side
from bench.everyday.workload import Conversation
from bench.lib import stats
from bench.lib.progress import log_elapsed
from bench.speculation.pair.client import fixed
from bench.speculation.pair.pairs import check_identical

ROWS = (2, 3, 4)
BAR = 1.2
_NUM_CONVERSATIONS = 6  # the fewest that give an interval
_MAX_TOKENS = 48
FIRST = 0  # the key of the first answer
ByRows = Mapping[int, Sample]


async def collect(
    collector: Collector, server: Server, conversations: Sequence[Conversation], max_tokens: int
) -> list[ByRows]:
    length = min(max_tokens, _MAX_TOKENS)
    curves = []
    for turn, conversation in enumerate(conversations[:_NUM_CONVERSATIONS]):
        order = (FIRST, *stats.alternating(turn, (1, *ROWS)))
        sides = {rows: _side(server, rows, length) for rows in order}
        curves.append(await _curve(collector, sides, conversation))
    return curves


def _side(server: Server, rows: int, max_tokens: int) -> Side:
    # The continuation drafter learns only from sessions that use it. For the first answer, it has nothing to draft.
    k = max(ROWS) if rows == FIRST else rows - 1
    options = {"speculation": fixed(k, "continuation"), "ignore_eos": True}
    return Side(f"{rows} rows", server, max_tokens, options)


async def _curve(collector: Collector, sides: Mapping[int, Side], conversation: Conversation) -> ByRows:
    samples = {rows: sample for rows, side in sides.items() if (sample := collector.store.get(side, conversation))}
    if len(samples) == len(sides):
        return samples
    # The later requests draft from the first, so an incomplete curve starts again.
    log_elapsed(f"{conversation.name}: rounds by rows")
    endpoint = await collector.endpoint(sides[FIRST].server)
    salt = secrets.token_hex()
    for rows, side in sides.items():
        samples[rows] = await endpoint.chat(conversation, side.max_tokens, cache_salt=salt, **side.options)
        collector.store.put(side, conversation, samples[rows])
    return samples


def round_s(sample: Sample, rows: int) -> float:
    """Return the median time of the rounds that committed a token for each row. The first includes the prefill."""
    rounds = zip(pairwise(sample.arrivals_s), sample.rounds[1:], strict=True)
    times_s = [end - start for (start, end), tokens in rounds if len(tokens) == rows]
    if not times_s:
        raise RuntimeError(f"expected rounds of {rows} rows, got none; raise --max-tokens")
    return statistics.median(times_s)


def judge(curves: Sequence[ByRows]) -> bool:
    prefill_s = [curve[FIRST].arrivals_s[0] / curve[FIRST].num_prompt_tokens for curve in curves]
    one_row_s = [round_s(curve[1], 1) for curve in curves]
    print(f"prefill: {stats.millis(prefill_s)} ms per row")
    print(f"round of 1 row: {stats.millis(one_row_s)} ms")
    met = True
    for rows in ROWS:
        times_s = [round_s(curve[rows], rows) for curve in curves]
        floors_s = [max(step_s, rows * row_s) for step_s, row_s in zip(one_row_s, prefill_s, strict=True)]
        ratios = [time_s / floor_s for time_s, floor_s in zip(times_s, floors_s, strict=True)]
        print(f"round of {rows} rows: {stats.millis(times_s)} ms")
        met &= stats.goal_at_most(
            f"{rows} rows over the larger of one row and their prefill", stats.median(ratios), BAR
        )
    return check_identical([(curve[1], curve[rows]) for curve in curves for rows in ROWS]) and met
