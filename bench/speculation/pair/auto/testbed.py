"""A cluster that chooses its own draft model, and whose router reports the duration of every round."""

import asyncio
import math
from argparse import Namespace
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline.telemetry import names
from paceline.telemetry.provider import SCHEDULE_DELAY_MS

from bench.lib.otlp_collector import ThreadedCollector
from bench.speculation.pair import ceiling
from bench.speculation.pair.auto.step_curve import extended, measured_curve
from bench.speculation.pair.client import DEFAULT, PLAIN, Client
from bench.speculation.pair.pairs import log_progress
from bench.speculation.pair.testbed import QUANTISED, Testbed, start_cluster
from bench.speculation.pair.workload import WARM_UP, Prompt

HELD_OUT = Path(__file__).with_name("held_out")
TUNING = Path(__file__).with_name("tuning")
UNRELATED = "unrelated"  # the cluster with a bf16 target and a draft model that hardly predicts it
_EXPORT_WAIT_S = 2 * SCHEDULE_DELAY_MS / 1e3


def texts_folder(arguments: Namespace) -> Path:
    return TUNING if arguments.tuning else HELD_OUT


class AutoTestbed(Testbed):
    """Its prompts turn thinking off."""

    def __init__(
        self, cluster: LocalCluster, client: Client, arguments: Namespace, collector: ThreadedCollector
    ) -> None:
        super().__init__(cluster, client, arguments, thinking=False)
        self.texts = texts_folder(arguments)
        self._collector = collector
        self._prefill_row_s = math.inf

    async def prefill(self, prompt: Prompt) -> None:
        """Put a prompt in the target's prefix cache, which would otherwise help only the second request of a pair."""
        response = await self.client.complete(prompt, PLAIN, 1)
        self._prefill_row_s = min(self._prefill_row_s, response.ttft_s / response.num_uncached_tokens)

    async def step_curve(self, since_ns: int) -> dict[int, float]:
        """Print and return the step time by rows, from the rounds since a ``time.time_ns()``."""
        await asyncio.sleep(_EXPORT_WAIT_S)
        rounds = (span for span in self._collector.spans if span.name == names.ROUND)
        curve = measured_curve(span.attributes for span in rounds if span.span.end_time_unix_nano >= since_ns)
        if 1 not in curve:
            raise RuntimeError("the router traced no plain round; leave router.telemetry unset, or pass --no-ceiling")
        ceiling.print_costs(curve)
        print(f"fastest prefill: {1e3 * self._prefill_row_s:.1f} ms per row")
        return extended(curve, self._prefill_row_s)


@asynccontextmanager
async def start_auto_testbed(target: str, arguments: Namespace) -> AsyncIterator[AutoTestbed]:
    log_progress(f"starting the {target} cluster")
    with ThreadedCollector() as collector:
        tracing = (f"router.telemetry.otlp_endpoint={collector.endpoint}", "router.telemetry.level=round")
        spec = ClusterSpec(
            model=arguments.model,
            draft_model=arguments.unrelated_draft if target == UNRELATED else arguments.draft_model,
            weights=target if target in QUANTISED else None,
            settings=(*(() if arguments.no_ceiling else tracing), *arguments.set),
        )
        async with start_cluster(spec) as (cluster, client):
            bed = AutoTestbed(cluster, client, arguments, collector)
            warm_up = replace(WARM_UP, thinking=False)
            await bed.prefill(warm_up)
            await client.complete(warm_up, DEFAULT, bed.short_tokens)
            yield bed
