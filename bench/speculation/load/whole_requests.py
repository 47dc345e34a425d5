"""Bursts of whole requests with uncached prompts: default settings paired with plain decoding."""

import asyncio
import statistics
import tempfile
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, cycle, islice, permutations, repeat, zip_longest
from pathlib import Path
from typing import NamedTuple

from paceline.local.cluster import ClusterSpec, LocalCluster

from bench.lib import machine, stats
from bench.lib.arguments import NO_PREFIX_CACHING
from bench.lib.stats import alternating
from bench.speculation.load.drift import BurstTimes, corrected_by_side
from bench.speculation.load.step_log import StepLog, describe_work
from bench.speculation.pair import workload
from bench.speculation.pair.client import Client, Response
from bench.speculation.pair.pairs import log_progress
from bench.speculation.pair.testbed import SIDES, start_cluster

DEFAULT = "default"
PLAIN = "plain"
BAR = 0.98
PLANTED_DELAY = 0.02
CONTROL_TOLERANCE = 0.005
_WARM_UP_TOKENS = 12
_CONTROL_STREAMS = 4
_ARRIVAL_GAP_S = 0.02  # simultaneous requests race for the first step, which changes the number of steps by up to 20 %

BurstPair = Mapping[str, Sequence[Response]]  # by side


def mean_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> stats.Interval | float:
    """Return the geometric mean of the pairwise ratios, with an interval if there are enough pairs."""
    if len(numerators) >= stats.MIN_REPEATS:
        return stats.ratio(numerators, denominators)
    return statistics.geometric_mean(numerators) / statistics.geometric_mean(denominators)


def samples_by_load(arguments: Namespace) -> Iterator[tuple[int, int]]:
    """Pair each number of streams with its number of samples, of which the last repeats."""
    return zip(arguments.streams, chain(arguments.samples, repeat(arguments.samples[-1])), strict=False)


def report_name(arguments: Namespace) -> str:
    words = f"{Path(arguments.model).name} {arguments.weights or ''}".strip()
    return f"load_{machine.slug(words).replace('-', '_')}"


class _Bursts(NamedTuple):
    cluster: LocalCluster
    client: Client
    log: StepLog
    max_tokens: int

    async def send(
        self, batch: Sequence[workload.Prompt], side: str, planted_delay: float = 0.0
    ) -> tuple[Sequence[Response], BurstTimes]:
        async def complete(index: int) -> Response:
            await asyncio.sleep(index * _ARRIVAL_GAP_S)
            return await self.client.complete(batch[index], SIDES[side], self.max_tokens)

        requests = asyncio.gather(*map(complete, range(len(batch))))
        responses, times = await self.log.time(self.cluster, requests, planted_delay)
        log_progress(f"{len(batch)} streams, {side}: {times.wall_s:.2f} s; {describe_work([times])}")
        return responses, times


async def measure(arguments: Namespace) -> bool:
    with tempfile.TemporaryDirectory(prefix="paceline-load-") as folder:
        log = StepLog(Path(folder))
        spec = ClusterSpec(
            model=arguments.model,
            draft_model=arguments.draft_model,
            weights=arguments.weights,
            # Both sides get the same prompts, so the target must not cache them. The draft model sees each only once.
            settings=(NO_PREFIX_CACHING, *arguments.set),
            commands=log.commands,
        )
        async with start_cluster(spec) as (cluster, client):
            print(f"{cluster.cpu_allocation}; up to {arguments.max_tokens} output tokens per request")
            return await _compare(_Bursts(cluster, client, log, arguments.max_tokens), arguments)


async def _compare(bursts: _Bursts, arguments: Namespace) -> bool:
    prompts = cycle(workload.load(arguments.prompts, arguments.per_kind, thinking=False))

    def new_batch(size: int) -> list[workload.Prompt]:
        return [workload.with_background(one, arguments.background) for one in islice(prompts, size)]

    for speculation in SIDES.values():
        await bursts.client.complete(workload.WARM_UP, speculation, _WARM_UP_TOKENS)
    pairs: list[BurstPair] = []
    met = []
    for num_streams, num_pairs in samples_by_load(arguments):
        times: dict[str, list[BurstTimes]] = {side: [] for side in SIDES}
        for _ in range(num_pairs):
            batch = new_batch(num_streams)
            pair = {}
            for side in alternating(len(pairs), SIDES):
                pair[side], measured = await bursts.send(batch, side)
                times[side].append(measured)
            pairs.append(pair)
        met.append(judge_speed(pairs[-num_pairs:], times))
    if arguments.controls:
        met.append(await _judge_method(bursts, [new_batch(_CONTROL_STREAMS) for _ in range(arguments.controls)]))
    counters = (await bursts.client.status())["stats"]["rounds"]
    print(f"draft tokens accepted: {counters['accepted_tokens']}; draft deadlines missed: {counters['missed_drafts']}")
    return all([*met, judge_tokens(pairs)])


async def _judge_method(bursts: _Bursts, batches: Sequence[Sequence[workload.Prompt]]) -> bool:
    """Compare plain decoding with itself, and with a planted delay."""
    delays = {"identical sides": 0.0, PLAIN: 0.0, "planted delay": PLANTED_DELAY}
    times: dict[str, list[BurstTimes]] = {name: [] for name in delays}
    # A batch's first run leaves the engine idle for longer, so every side takes every place in turn.
    for batch, order in zip(batches, cycle(permutations(delays))):
        for name in order:
            times[name].append((await bursts.send(batch, PLAIN, delays[name]))[1])
    corrected = corrected_by_side(times)
    met = []
    for name in sorted(delays.keys() - {PLAIN}):
        ratio = mean_ratio(corrected[name], corrected[PLAIN])
        wall = mean_ratio([burst.wall_s for burst in times[name]], [burst.wall_s for burst in times[PLAIN]])
        print(f"control, {name}, time relative to plain decoding: {float(ratio):.3f}; by wall time {_shown(wall)}")
        print(f"  with its interval: {_shown(ratio)}")
        met.append(
            stats.goal_at_most(f"control, {name}, error", abs(float(ratio) - 1 - delays[name]), CONTROL_TOLERANCE)
        )
    return all(met)


def _shown(ratio: stats.Interval | float) -> str:
    return f"{ratio:.3g}" if isinstance(ratio, float) else str(ratio)


def judge_speed(pairs: Sequence[BurstPair], times: Mapping[str, Sequence[BurstTimes]]) -> bool:
    """Judge bursts of one size by the time from sending the first request to receiving the last token."""
    name = f"{len(pairs[0][PLAIN])} streams"
    durations_s = {side: [_duration_s(pair[side]) for pair in pairs] for side in SIDES}
    for side in SIDES:
        responses = [response for pair in pairs for response in pair[side]]
        prompt_len = statistics.fmean(len(response.prompt_tokens) for response in responses)
        print(
            f"{name}, {side}: {len(pairs)} bursts of {stats.spread(durations_s[side])} s; first token after "
            f"{stats.spread([response.ttft_s for response in responses])} s; {prompt_len:.0f} tokens per prompt"
        )
        print(f"  {describe_work(times[side])}")
    print(f"{name}, speed by wall time: {_shown(mean_ratio(durations_s[PLAIN], durations_s[DEFAULT]))}")
    corrected = corrected_by_side(times)
    speedup = mean_ratio(corrected[PLAIN], corrected[DEFAULT])
    return stats.goal_at_least(f"{name}, speed relative to plain decoding", speedup, BAR)


def judge_tokens(pairs: Sequence[BurstPair]) -> bool:
    answers = [both for pair in pairs for both in zip(pair[PLAIN], pair[DEFAULT], strict=True)]
    differs = [one != other for plain, default in answers for one, other in zip_longest(plain.tokens, default.tokens)]
    num_cached = sum(response.cached_tokens for both in answers for response in both)
    return stats.bars(
        {
            f"tokens that differ from plain decoding: {sum(differs)} of {len(differs)}": not any(differs),
            f"prompt tokens served from a cache: {num_cached}": not num_cached,
        }
    )


def _duration_s(burst: Sequence[Response]) -> float:
    return max(response.arrivals[-1] for response in burst) - min(response.sent_at for response in burst)
