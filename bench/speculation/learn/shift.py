"""Traffic shifts to a new domain. Afterwards each promoted version that is still kept is pinned and measured."""

import asyncio
import tempfile
import time
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from matplotlib.figure import Figure
from paceline.training.prompts import write_prompts

from bench.lib import stats
from bench.lib.arguments import mixed
from bench.lib.machine import ROOT
from bench.speculation.learn.cluster import (
    DRAFTER_ALONE,
    LEARNING,
    NEW_DOMAIN,
    STATIC,
    TENANTS,
    LearningCluster,
    learning_cluster,
)

PLOT = ROOT / "docs" / "pictures" / "learn.png"
MAX_TOKENS = 128
BURST, BURST_INTERVAL_S = 4, 8.0
_EARLIER_DOMAINS, _EARLIER_REQUESTS = ("math", "code", "chat", "structured"), 100
_STAGES = ("computing hidden states", "training")
_STAGE_PAIRS = 6
_CURVE_PROMPTS = 10  # for the versions before the last


class Point(NamedTuple):
    num_served_tokens: int
    accepted_length: stats.Interval
    speed: stats.Interval


async def run(arguments: Namespace) -> bool:
    held_out, earlier = NEW_DOMAIN["held-out"], mixed(40)
    with tempfile.TemporaryDirectory() as name:
        for domain in _EARLIER_DOMAINS:
            write_prompts(Path(name, "prompts"), domain, _EARLIER_REQUESTS // len(_EARLIER_DOMAINS), 1000)
        async with learning_cluster(Path(name, "learn"), MAX_TOKENS) as cluster:
            await cluster.ask_all(
                LEARNING, mixed(_EARLIER_REQUESTS, Path(name, "prompts")), salted=False, concurrency=16
            )
            promotions, kept_speeds = await _serve(cluster, arguments.minutes, earlier)
            state = cluster.folder.read()
            kept = [version.model_id for version in state.versions if version.model_id in promotions]
            points = []
            for model_id in kept:
                await _pin(cluster, model_id)
                texts = held_out if model_id == kept[-1] else held_out[:_CURVE_PROMPTS]
                print(f"{model_id}, promoted after {promotions[model_id]:,} tokens; {len(texts)} prompts")
                points.append(
                    Point(promotions[model_id], await _accepted_length(cluster, texts), await _speed(cluster, texts))
                )
            print(f"the earlier domain; {len(earlier)} prompts")
            retained = await _accepted_length(cluster, earlier) if points else None
            last = points[-1] if points else None
            met = [
                stats.goal_at_least(
                    "accepted length as a multiple of the static drafter's",
                    last.accepted_length if last else None,
                    1.25,
                ),
                stats.goal_at_least(
                    "served speed as a multiple of the static drafter's", last.speed if last else None, 1.15
                ),
                stats.at_least("share of accepted length kept in the earlier domain", retained, 0.95),
                *(
                    stats.goal_at_least(f"share of speed kept while {stage}", kept_speeds.get(stage), 0.9)
                    for stage in _STAGES
                ),
                await cluster.check_outputs([*held_out, *earlier, *NEW_DOMAIN["served"][::20]]),
                cluster.check_consent(),
            ]
    if arguments.report:
        plot(points, PLOT)
    return all(met)


async def _serve(
    cluster: LearningCluster, minutes: int, others: Sequence[str]
) -> tuple[dict[str, int], dict[str, stats.Interval]]:
    """Return the tokens of the new domain that were served before each promotion, and the speed kept in each stage."""
    promotions: dict[str, int] = {}
    kept_speeds: dict[str, stats.Interval] = {}
    served, started_at, seen = NEW_DOMAIN["served"], time.monotonic(), set()
    cluster.num_served_tokens = 0
    for index in range(0, len(served), BURST):
        if (elapsed := (time.monotonic() - started_at) / 60) > minutes:
            break
        state = cluster.folder.read()
        for version in state.versions:
            if (version.model_id, version.state) not in seen and version.state != "superseded":
                seen.add((version.model_id, version.state))
                print(f"{elapsed:4.1f} min: {version.model_id} {version.state}: {version.reason}", flush=True)
            if version.state == "serving":
                promotions.setdefault(version.model_id, cluster.num_served_tokens)
        if (stage := state.message.partition(":")[0]) in _STAGES and stage not in kept_speeds:
            kept_speeds[stage] = await _kept_speed(cluster, others[:_STAGE_PAIRS])
            print(f"{elapsed:4.1f} min: speed while {stage}: {kept_speeds[stage]}", flush=True)
        if index % (20 * BURST) == 0:  # text that must not be learned
            await cluster.ask(STATIC, others[index // (20 * BURST)], salted=False)
        await asyncio.gather(
            cluster.ask_all(LEARNING, served[index : index + BURST], salted=False), asyncio.sleep(BURST_INTERVAL_S)
        )
    print(f"served {cluster.num_served_tokens:,} tokens in {minutes} minutes; {cluster.folder.read().cycle - 1} cycles")
    return promotions, kept_speeds


async def _timed(cluster: LearningCluster, tenant: str, prompt: str) -> float:
    started_at = time.perf_counter()
    response = await cluster.ask(tenant, prompt)
    return len(response.token_ids) / (time.perf_counter() - started_at)


async def _kept_speed(cluster: LearningCluster, texts: Sequence[str]) -> stats.Interval:
    """Time each prompt with the cycle's process running, and with it suspended."""
    cycle = cluster.running.service_processes()["learner.cycle"]
    rates: dict[bool, list[float]] = {True: [], False: []}
    for turn, prompt in enumerate(texts):
        for is_running in (turn % 2 == 0, turn % 2 == 1):
            (cycle.resume if is_running else cycle.suspend)()
            rates[is_running].append(await _timed(cluster, STATIC, prompt))
    cycle.resume()
    return stats.ratio(rates[True], rates[False])


async def _pin(cluster: LearningCluster, model_id: str) -> None:
    cluster.folder.update(lambda state: state.pinned_to(model_id))
    await asyncio.sleep(2)  # for the learner to stop its cycle
    async with asyncio.timeout(120):
        proposers: set[str | None] = set()
        while model_id not in proposers:
            response = await cluster.ask(LEARNING, NEW_DOMAIN["served"][0], DRAFTER_ALONE)
            proposers = {token.proposer_model_id for token in response.tokens}


async def _accepted_length(cluster: LearningCluster, texts: Sequence[str]) -> stats.Interval:
    taus = []
    for tenant in TENANTS:
        counts = [
            response.speculation for response in await cluster.ask_all(tenant, texts, DRAFTER_ALONE, concurrency=4)
        ]
        taus.append([1 + each.accepted_tokens / max(1, each.verify_rounds) for each in counts])
    print(f"  accepted length: {stats.spread(taus[0])}; static {stats.spread(taus[1])}; ratio {stats.ratio(*taus)}")
    return stats.ratio(*taus)


async def _speed(cluster: LearningCluster, texts: Sequence[str]) -> stats.Interval:
    rates: dict[str, list[float]] = {tenant: [] for tenant in TENANTS}
    for turn, prompt in enumerate(texts):
        for tenant in stats.alternating(turn, TENANTS):
            rates[tenant].append(await _timed(cluster, tenant, prompt))
    ratio = stats.ratio(*rates.values())
    print(
        f"  tokens/s: {stats.spread(rates[LEARNING])}; static {stats.spread(rates[STATIC])}; ratio {ratio}", flush=True
    )
    return ratio


def plot(points: Sequence[Point], path: Path) -> None:
    figure = Figure(figsize=(6.4, 3.4), layout="constrained")
    axes = figure.subplots()
    served = [0, *(point.num_served_tokens / 1e3 for point in points)]
    for label, ratios in (
        ("accepted length", [point.accepted_length for point in points]),
        ("served speed", [point.speed for point in points]),
    ):
        axes.plot(served, [1, *map(float, ratios)], marker="o", label=label)
        axes.fill_between(
            served, [1, *(ratio.low for ratio in ratios)], [1, *(ratio.high for ratio in ratios)], alpha=0.15
        )
    axes.set(xlabel="thousands of output tokens served in the new domain", ylabel="multiple of the static drafter's")
    axes.legend(loc="upper left")
    figure.savefig(path, dpi=110)
