"""The speedup of default settings on short prompts, beside the ceiling of ``bench.speculation.pair.ceiling``."""

import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from paceline.common.config.draft import DraftConfig
from paceline.common.types.params import SamplingParams

from bench.lib import stats
from bench.lib.arguments import prompts
from bench.lib.progress import track
from bench.lib.stats import alternating
from bench.speculation.pair import ceiling
from bench.speculation.pair.auto.draft_replay import THREAD, Replay, load_drafter, open_session, replay
from bench.speculation.pair.auto.testbed import AutoTestbed
from bench.speculation.pair.pairs import Pair, by_kind, check_identical, log_pair, print_kinds, print_rates
from bench.speculation.pair.testbed import SIDES
from bench.speculation.pair.workload import Prompt

NO_LOSS_BAR = 0.97
_NO_LOSS_REPLAYS = 3  # a poor draft is slow to replay, and this bar is within reach whatever it predicts


async def greedy(bed: AutoTestbed, *, bar: float, kind_bar: float | None = None) -> bool:
    return await _compare(bed, bed.prompts, bed.max_tokens, bar, kind_bar=kind_bar)


async def chinese(bed: AutoTestbed) -> bool:
    texts = prompts(bed.texts / "chinese.jsonl")["chinese"][: len(bed.prompts)]
    chosen = [Prompt("chinese", text, thinking=False) for text in texts]
    return await _compare(bed, chosen, bed.arguments.no_loss_tokens, NO_LOSS_BAR)


async def unrelated(bed: AutoTestbed) -> bool:
    return await _compare(bed, bed.prompts, bed.arguments.no_loss_tokens, NO_LOSS_BAR)


def judge(name: str, pairs: Sequence[Pair], bar: float, ceilings: Mapping[Prompt, float]) -> bool:
    """Judge the median speedup, and print the median ceiling if there are any.

    A low ceiling excuses no miss, because a fault in translation would lower the ceiling too.
    """
    speedups = [pair.speedup for pair in pairs]
    met = stats.goal_at_least(name, stats.median(speedups), bar)
    if not ceilings:
        return met
    reached = statistics.median(speedups)
    limit = statistics.median(ceilings[pair.prompt] for pair in pairs if pair.prompt in ceilings)
    ceiling.print_ceiling(reached, limit, bar)
    return met


async def _compare(
    bed: AutoTestbed,
    chosen: Sequence[Prompt],
    max_tokens: int,
    bar: float,
    *,
    kind_bar: float | None = None,
) -> bool:
    sampling = SamplingParams(max_tokens=max_tokens, temperature=0)
    complete = partial(bed.client.complete, max_tokens=max_tokens, counters=True)
    started_ns = time.time_ns()
    pairs = []
    for turn, prompt in enumerate(chosen):
        await bed.prefill(prompt)
        responses = {side: await complete(prompt, SIDES[side]) for side in alternating(turn, SIDES)}
        pairs.append(Pair(prompt, **responses))
        log_pair(f"{turn + 1}/{len(chosen)}", pairs[-1])
    num_short = sum(len(pair.plain.tokens) < max_tokens for pair in pairs)
    print(f"{len(pairs)} prompts x {max_tokens} tokens ({num_short} ended early), greedy, thinking off")
    print_rates(pairs)
    print_kinds(pairs)
    met = check_identical([(pair.plain, pair.default) for pair in pairs])
    ceilings = {}
    try:
        ceilings = await _ceilings(bed, pairs if bar > 1 else pairs[:_NO_LOSS_REPLAYS], sampling, started_ns)
    finally:  # the speedups took minutes to measure, so they are reported even without a ceiling
        met &= judge("median speedup", pairs, bar, ceilings)
        if kind_bar is not None:
            for kind, group in by_kind(pairs).items():
                met &= judge(f"median speedup on {kind}", group, kind_bar, ceilings)
    return met


async def _ceilings(
    bed: AutoTestbed, pairs: Sequence[Pair], sampling: SamplingParams, since_ns: int
) -> dict[Prompt, float]:
    if bed.arguments.no_ceiling:
        return {}
    if bed.draft_config.loaded_engine is None:
        print("no ceiling: the cluster has no draft model")
        return {}
    curve = await bed.step_curve(since_ns)
    replays = await THREAD.run(partial(_replay_outputs, bed.draft_config, pairs, sampling))
    num_drafted = sum(result.num_drafted for result in replays)
    if not num_drafted:
        print("no ceiling: the draft model proposed nothing")
        return {}
    draft_s = sum(result.propose_s for result in replays) / num_drafted
    acceptance = statistics.fmean(hit for result in replays for hit in result.hits)
    print(f"the draft model alone predicts {acceptance:.0%} of the tokens, at {1e3 * draft_s:.1f} ms per draft token")
    print(f"ceilings from {len(pairs)} outputs: an oracle picks each round's best chain, without lookups")
    return {
        pair.prompt: curve[1] * ceiling.oracle_rate(result.hits[1:], curve, draft_s)
        for pair, result in zip(pairs, replays, strict=True)
    }


def _replay_outputs(config: DraftConfig, pairs: Sequence[Pair], sampling: SamplingParams) -> list[Replay]:
    drafter = load_drafter(config)
    replays = []
    for pair in track(pairs, "draft acceptance for the ceiling"):
        session = open_session(drafter, pair.plain.prompt_tokens, replace(sampling, seed=pair.prompt.seed))
        replays.append(replay(drafter, session, pair.plain.tokens))
    return replays
