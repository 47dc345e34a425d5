"""Checks the autoscaler on real processes: the load quadruples, the drafter degrades, and then both return to normal.

The engines are fakes that sleep. The cluster is that of `paceline serve --autoscale`, with its intervals shortened to
match their start-up time. --quick shortens the phases, but each must still outlast the autoscaler's reaction.

The bars:
- no response is lost or differs from the baseline;
- the verifier pool grows with the load, grows again without useful drafts, and returns to its initial size;
- the draft pool shrinks to zero while speculation does not pay off, and comes back afterwards.
"""

import asyncio
import itertools
import sys
import time
from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

from paceline.autoscaler.kubernetes.scraping import Scrapes
from paceline.common.types.workers import Side
from paceline.local.autoscaling.cluster import AutoscaledCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.acceptance.chaos.probes import ProbeClient, ResponseOutcome, sdk_sender
from tests.support.waiting import until


@dataclass(frozen=True, slots=True)
class Phase:
    name: str
    requests_per_s: float
    draft_quality: float
    duration_s: float
    quick_duration_s: float


class PoolSizes(NamedTuple):
    verifiers: int
    drafts: int


TARGET_MODEL = "fake:step_ms=60,row_ms=1,eos=0"
DRAFT_MODEL = "fake:step_ms=1,eos=0,quality={quality}"
NUM_CLIENTS = 16
MAX_TOKENS = 64
PHASES = (
    Phase("low load", requests_per_s=1.25, draft_quality=0.9, duration_s=24, quick_duration_s=9),
    Phase("four times the load", requests_per_s=5, draft_quality=0.9, duration_s=51, quick_duration_s=15),
    Phase("degraded drafter", requests_per_s=5, draft_quality=0.0, duration_s=66, quick_duration_s=33),
    Phase("back to normal", requests_per_s=1.25, draft_quality=0.9, duration_s=75, quick_duration_s=66),
)
INTERVAL_S = 3
AUTOSCALER_SETTINGS = (
    "profile.step_ms=[[1, 61], [256, 316]]",
    "profile.context_ms=0",
    "profile.max_sessions=8",
    "goals.itl_ms=150",
    "goals.ttft_ms=2000",
    "goals.headroom=1.8",  # with less, one verifier serves the low load without drafts, so they need not return
    f"goals.interval_s={INTERVAL_S}",
    "goals.cooldown_s=6",
    "goals.scale_down_window_s=15",
    "goals.burst_window_s=45",
    "goals.probe_s=30",
    "goals.verifiers.max=6",
    "goals.verifiers.start_s=20",
    "goals.drafts.min=0",
    "goals.drafts.max=2",
    "goals.drafts.gpus=0.25",
    "goals.drafts.start_s=20",
)
SPEC = ClusterSpec(
    model=TARGET_MODEL,
    draft_model=DRAFT_MODEL.format(quality=PHASES[0].draft_quality),
    threads=1,
    settings=(
        "router.default_draft_tokens=4",
        "draft.drafters=[model]",
        "draft.default_drafter=model",
        *(f"autoscaler.{setting}" for setting in AUTOSCALER_SETTINGS),
    ),
)


class Fleet(AutoscaledCluster):
    has_baselines = False  # their requests are not part of the load
    _draft_quality = PHASES[0].draft_quality

    async def _scrape(self) -> Scrapes:
        await until(lambda: self.has_baselines, "the baselines")
        return await super()._scrape()

    async def set_draft_quality(self, quality: float) -> None:
        if quality != self._draft_quality:
            self._draft_quality = quality
            self._planner.draft_values = {"engine": {"model": DRAFT_MODEL.format(quality=quality)}}
            await self._replace_draft_workers()


async def run_phases(fleet: Fleet, clients: list[ProbeClient], *, quick: bool) -> list[list[PoolSizes]]:
    """Return the pool sizes at each interval, by phase."""
    rotation = itertools.cycle(clients)
    history: list[list[PoolSizes]] = []
    async with asyncio.TaskGroup() as tasks:

        async def generate_load(requests_per_s: float) -> None:
            while True:
                tasks.create_task(next(rotation).request_once())
                await asyncio.sleep(1 / requests_per_s)

        for phase in PHASES:
            print(f"--- {phase.name}")
            load = tasks.create_task(generate_load(phase.requests_per_s))
            await fleet.set_draft_quality(phase.draft_quality)
            history.append([])
            for _ in range(round((phase.quick_duration_s if quick else phase.duration_s) / INTERVAL_S)):
                await asyncio.sleep(INTERVAL_S)
                sizes = await fleet.pool_sizes()
                history[-1].append(PoolSizes(sizes[Side.VERIFIER].desired, sizes[Side.DRAFT].desired))
            load.cancel()
    return history


async def measure(*, quick: bool) -> bool:
    print("starting the fleet", file=sys.stderr)
    started = time.monotonic()
    fleet = Fleet(SPEC, on_decision=lambda made: print(f"{time.monotonic() - started:4.0f} s: {made}", flush=True))
    async with fleet, AsyncClient(fleet.grpc_address) as sdk:
        clients = [
            ProbeClient(str(index), sdk_sender(sdk, f"Number {index}", {"max_tokens": MAX_TOKENS, "seed": index}))
            for index in range(NUM_CLIENTS)
        ]
        await asyncio.gather(*(client.record_baseline() for client in clients))
        fleet.has_baselines = True
        history = await run_phases(fleet, clients, quick=quick)
    outcomes = Counter(response.outcome for client in clients for response in client.responses)
    num_identical = outcomes[ResponseOutcome.IDENTICAL]
    low, high, degraded, final = (sizes[-1].verifiers for sizes in history)
    drafts_return = min(sizes.drafts for sizes in history[2]) == 0 < history[3][-1].drafts
    return stats.bars(
        {
            f"responses equal the baseline: {num_identical} of {outcomes.total()}": set(outcomes)
            == {ResponseOutcome.IDENTICAL},
            f"verifiers follow the demand: {low}, {high}, {degraded}, {final}": low == final < high < degraded,
            "draft workers scale to zero and come back:": drafts_return,
        }
    )


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments:
        met = asyncio.run(measure(quick=arguments.quick))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
