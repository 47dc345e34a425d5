"""Checks the autoscaler on real processes: the load quadruples, the drafter degrades, and then both return to normal.

The engines are fakes that sleep. A launcher stands in for Kubernetes: it starts and stops workers to match the scale
subresources of a small API server. The real autoscaler reads the workers' real metrics, with its intervals shortened to
match their start-up time. --quick shortens the phases, but each must still outlast the autoscaler's reaction.

The bars:
- no response is lost or differs from the baseline;
- the verifier pool grows with the load, grows again without useful drafts, and returns to its initial size;
- the draft pool shrinks to zero while speculation does not pay off, and comes back afterwards.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
import tempfile
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import httpx
from opentelemetry.trace import NoOpTracer
from paceline.discovery.kube import connected
from paceline.local.child import Child, ChildState, ProcessSpec
from paceline.redis_client.local_server import LocalRedisServer
from paceline.runtime.process import ReadyLine
from paceline.scaling.autoscaler.scraping import Scrapes
from paceline.scaling.autoscaler.service import Autoscaler
from paceline.scaling.autoscaler.settings import AutoscalerConfig
from paceline_client import AsyncClient

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.acceptance.chaos.probes import ProbeClient, ResponseOutcome, sdk_sender
from tests.kube_api import KubeApi, kube_api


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
CONFIG = AutoscalerConfig.model_validate(
    {
        "verifiers": {"deployment": "verifier"},
        "drafts": {"deployment": "draft"},
        "profile": {"step_ms": [(1, 61), (256, 316)], "context_ms": 0, "step_tokens": 256, "max_sessions": 8},
        "goals": {
            "itl_ms": 150,
            "headroom": 1.8,  # with less, one verifier serves the low load without drafts, so they need not return
            "interval_s": 3,
            "cooldown_s": 6,
            "scale_down_window_s": 15,
            "burst_window_s": 45,
            "probe_s": 30,
            "verifiers": {"max": 6, "start_s": 20},
            "drafts": {"min": 0, "max": 2, "gpus": 0.25, "start_s": 20},
        },
    }
)


class Launcher:
    """Keeps each pool at the number of processes that the API server specifies."""

    def __init__(self, folder: Path, redis_url: str, api: KubeApi, tasks: asyncio.TaskGroup) -> None:
        self.pools: dict[str, list[Child]] = {"router": [], "verifier": [], "draft": []}
        self._folder = folder
        self._redis_url = redis_url
        self._api = api
        self._tasks = tasks
        self._draft_quality = PHASES[0].draft_quality
        self._start_tasks: dict[Child, asyncio.Task[Any]] = {}
        for pool in self.pools:
            api.put("deployments", {"metadata": {"name": pool}, "spec": {"replicas": 1}})

    def reconcile(self, draft_quality: float) -> None:
        """Resize the pools. A change of quality replaces all draft workers."""
        if draft_quality != self._draft_quality:
            self._draft_quality = draft_quality
            self._shrink("draft", 0)
        for pool, children in self.pools.items():
            size = self._api.objects["deployments"][pool]["spec"]["replicas"]
            self._shrink(pool, size)
            children.extend([self._start(pool) for _ in range(size - len(children))])

    def ready(self, pool: str) -> list[ReadyLine]:
        return [child.ready for child in self.pools[pool] if child.ready and child.state is ChildState.READY]

    async def wait_until_started(self) -> None:
        await asyncio.gather(*self._start_tasks.values())

    def close(self) -> None:
        for pool in self.pools:
            self._shrink(pool, 0)

    async def scrape(self) -> Scrapes:
        scrapes: dict[str, dict[str, str | None]] = {}
        async with httpx.AsyncClient(trust_env=False) as http:
            for pool in self.pools:
                scrapes[pool] = dict.fromkeys(line.http or line.admin for line in self.ready(pool))
                for address in scrapes[pool]:
                    with suppress(httpx.TransportError):
                        scrapes[pool][address] = (await http.get(f"http://{address}/metrics")).text
        return scrapes

    def _start(self, pool: str) -> Child:
        draft_engine = {"model": DRAFT_MODEL.format(quality=self._draft_quality), "threads": 1}
        settings: dict[str, dict[str, Any]] = {
            "router": {"http_port": 0, "grpc_port": 0, "default_draft_tokens": CONFIG.profile.k},
            "verifier": {"admin_port": 0, "engine": {"model": TARGET_MODEL, "threads": 1}},
            "draft": {"admin_port": 0, "engine": draft_engine, "drafters": ["model"], "default_drafter": "model"},
        }
        path = self._folder / f"{len(self._start_tasks)}.yaml"
        path.write_text(json.dumps(settings[pool] | {"registry": {"redis": self._redis_url}}))
        spec = ProcessSpec(pool, ("-m", f"paceline.{pool}", "--config", str(path)))
        child = Child(spec, path.with_suffix(".log"), lambda *_: None)
        self._start_tasks[child] = self._tasks.create_task(child.start())
        return child

    def _shrink(self, pool: str, size: int) -> None:
        while len(self.pools[pool]) > size:
            child = self.pools[pool].pop()
            self._start_tasks[child].cancel()
            self._tasks.create_task(child.stop(30))


async def run_phases(
    launcher: Launcher, autoscaler: Autoscaler, clients: list[ProbeClient], *, quick: bool
) -> list[list[PoolSizes]]:
    """Print every decision, and return the pool sizes at each decision, by phase."""
    started = time.monotonic()
    rotation = itertools.cycle(clients)
    interval_s = CONFIG.goals.interval_s
    history: list[list[PoolSizes]] = []
    async with asyncio.TaskGroup() as tasks:

        async def generate_load(requests_per_s: float) -> None:
            while True:
                tasks.create_task(next(rotation).request_once())
                await asyncio.sleep(1 / requests_per_s)

        for phase in PHASES:
            print(f"--- {phase.name}")
            load = tasks.create_task(generate_load(phase.requests_per_s))
            history.append([])
            for _ in range(round((phase.quick_duration_s if quick else phase.duration_s) / interval_s)):
                launcher.reconcile(phase.draft_quality)
                await asyncio.sleep(interval_s)
                history[-1].append(PoolSizes(len(launcher.pools["verifier"]), len(launcher.pools["draft"])))
                ready = f"{len(launcher.ready('verifier'))} + {len(launcher.ready('draft'))} ready"
                print(f"{time.monotonic() - started:4.0f} s, {ready}: {await autoscaler.run_once()}", flush=True)
            load.cancel()
    return history


async def measure(*, quick: bool) -> bool:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        redis = await enter(await LocalRedisServer.start(max_bytes=1 << 26))
        launcher = Launcher(folder, redis.url, await enter(kube_api(folder)), await enter(asyncio.TaskGroup()))
        stack.callback(launcher.close)
        print("starting the fleet", file=sys.stderr)
        launcher.reconcile(PHASES[0].draft_quality)
        await launcher.wait_until_started()
        sdk = await enter(AsyncClient(launcher.ready("router")[0].address))
        clients = [
            ProbeClient(str(index), sdk_sender(sdk, f"Number {index}", {"max_tokens": MAX_TOKENS, "seed": index}))
            for index in range(NUM_CLIENTS)
        ]
        await asyncio.gather(*(client.record_baseline() for client in clients))
        kube = await enter(connected())
        autoscaler = Autoscaler(
            CONFIG, kube, launcher.scrape, is_leader=lambda: True, clock=time.monotonic, tracer=NoOpTracer()
        )
        history = await run_phases(launcher, autoscaler, clients, quick=quick)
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
