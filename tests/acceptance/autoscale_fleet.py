"""The autoscaler on a fleet of real processes: load times four, a drafter that turns to noise, and both back again.

Engines sleep. A launcher stands in for Kubernetes: it starts and stops workers as the scale subresource of a small API
server says. The autoscaler is the service's own, on their real metrics; its times are shortened with the workers'
start.

The bars: no answer lost or different; more verifiers for the load, more again without drafts, and as few as at first in
the end; draft workers go while they don't pay, and come back.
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
from pathlib import Path
from typing import Any

import httpx
from opentelemetry.trace import NoOpTracer
from paceline.local.child import Child, ChildState, ProcessSpec
from paceline.redis_client.local_server import LocalRedisServer
from paceline.registry.kube import connected
from paceline.scaling.autoscaler.scraping import Scrapes
from paceline.scaling.autoscaler.service import Autoscaler
from paceline.scaling.autoscaler.settings import AutoscalerConfig
from paceline_client import AsyncClient

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.acceptance.chaos.riders import End, Rider, over_sdk
from tests.kube_api import KubeApi, kube_api

TARGET, DRAFTER = "fake:step_ms=60,row_ms=1,eos=0", "fake:step_ms=1,eos=0,quality={}"
PLACES, TOKENS = 8, 64
PHASES = (  # requests a second, the drafter's quality, seconds
    ("quiet", 1.25, 0.9, 24),
    ("load times four", 5, 0.9, 51),
    ("the drafter is noise", 5, 0.0, 66),
    ("all as at first", 1.25, 0.9, 75),
)
CONFIG = AutoscalerConfig.model_validate({
    "verifiers": {"deployment": "verifier"},
    "drafts": {"deployment": "draft"},
    "profile": {"step_ms": [(1, 61), (256, 316)], "context_ms": 0, "step_tokens": 256, "max_sessions": PLACES},
    "goals": {
        "itl_ms": 150, "interval_s": 3, "cooldown_s": 6, "scale_down_window_s": 15, "probe_s": 30,
        "verifiers": {"max": 6, "start_s": 20}, "drafts": {"min": 0, "max": 2, "gpus": 0.25, "start_s": 20},
    },
})  # fmt: skip


class Launcher:
    """Keeps as many processes of each pool as the API server says."""

    def __init__(self, folder: Path, redis: str, api: KubeApi, tasks: asyncio.TaskGroup) -> None:
        self.pools: dict[str, list[Child]] = {"router": [], "verifier": [], "draft": []}
        self._folder, self._redis, self._api, self._tasks = folder, redis, api, tasks
        self._quality = PHASES[0][2]
        self._starts: dict[Child, asyncio.Task[Any]] = {}
        for pool in self.pools:
            api.put("deployments", {"metadata": {"name": pool}, "spec": {"replicas": 1}})

    def reconcile(self, quality: float) -> None:
        """Draft workers of another quality are replaced."""
        if quality != self._quality:
            self._quality = quality
            self._shrink("draft", 0)
        for pool, children in self.pools.items():
            self._shrink(pool, size := self._api.objects["deployments"][pool]["spec"]["replicas"])
            children.extend([self._start(pool) for _ in range(size - len(children))])

    def ready(self, pool: str) -> list[Any]:
        """Ready lines."""
        return [child.ready for child in self.pools[pool] if child.state is ChildState.READY]

    async def started(self) -> None:
        await asyncio.gather(*self._starts.values())

    def close(self) -> None:
        for pool in self.pools:
            self._shrink(pool, 0)

    async def pages(self) -> Scrapes:
        found: dict[str, dict[str, str | None]] = {}
        async with httpx.AsyncClient(trust_env=False) as web:
            for pool in self.pools:
                found[pool] = dict.fromkeys(each.http or each.admin for each in self.ready(pool))
                for address in found[pool]:
                    with suppress(httpx.TransportError):
                        found[pool][address] = (await web.get(f"http://{address}/metrics")).text
        return found

    def _start(self, pool: str) -> Child:
        drafter = {"model": DRAFTER.format(self._quality), "threads": 1}
        settings: dict[str, dict[str, Any]] = {
            "router": {"http_port": 0, "grpc_port": 0, "default_draft_tokens": CONFIG.profile.k},
            "verifier": {"admin_port": 0, "engine": {"model": TARGET, "threads": 1}},
            "draft": {"admin_port": 0, "engine": drafter, "drafters": ["model"], "default_drafter": "model"},
        }
        path = self._folder / f"{len(self._starts)}.yaml"
        path.write_text(json.dumps(settings[pool] | {"registry": {"redis": self._redis}}))
        spec = ProcessSpec(pool, ("-m", f"paceline.{pool}", "--config", str(path)))
        child = Child(spec, path.with_suffix(".log"), lambda *_: None)
        self._starts[child] = self._tasks.create_task(child.start())
        return child

    def _shrink(self, pool: str, size: int) -> None:
        while len(self.pools[pool]) > size:
            self._starts[child := self.pools[pool].pop()].cancel()
            self._tasks.create_task(child.stop(30))


async def timeline(launcher: Launcher, scaler: Autoscaler, riders: list[Rider]) -> list[list[tuple[int, ...]]]:
    """Print every decision; the sizes of both pools at each, by phase."""
    began, turns, sizes = time.monotonic(), itertools.cycle(riders), list[list[tuple[int, ...]]]()
    async with asyncio.TaskGroup() as answers:

        async def ask(rate: float) -> None:
            while True:
                answers.create_task(next(turns).once())
                await asyncio.sleep(1 / rate)

        for name, rate, quality, seconds in PHASES:
            print(f"--- {name}")
            asking = answers.create_task(ask(rate))
            sizes.append([])
            for _ in range(round(seconds / CONFIG.goals.interval_s)):
                launcher.reconcile(quality)
                await asyncio.sleep(CONFIG.goals.interval_s)
                sizes[-1].append(tuple(len(launcher.pools[pool]) for pool in ("verifier", "draft")))
                ready = " + ".join(str(len(launcher.ready(pool))) for pool in ("verifier", "draft"))
                print(f"{time.monotonic() - began:4.0f} s, {ready} ready: {await scaler.run_once()}", flush=True)
            asking.cancel()
    return sizes


async def measure() -> bool:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        folder, redis = (
            Path(stack.enter_context(tempfile.TemporaryDirectory())),
            await LocalRedisServer.start(max_bytes=1 << 26),
        )
        launcher = Launcher(
            folder, (await enter(redis)).url, await enter(kube_api(folder)), await enter(asyncio.TaskGroup())
        )
        stack.callback(launcher.close)
        launcher.reconcile(PHASES[0][2])
        await launcher.started()
        client = await enter(AsyncClient(launcher.ready("router")[0].address))
        riders = [Rider(str(n), over_sdk(client, f"Number {n}", {"max_tokens": TOKENS, "seed": n})) for n in range(16)]
        await asyncio.gather(*(rider.learn() for rider in riders))
        kube = await enter(connected())
        scaler = Autoscaler(
            CONFIG, kube, launcher.pages, is_leader=lambda: True, clock=time.monotonic, tracer=NoOpTracer()
        )
        sizes = await timeline(launcher, scaler, riders)
    ends = Counter(answer.end for rider in riders for answer in rider.answers)
    quiet, loaded, noise, back = (phase[-1][0] for phase in sizes)
    bars = {
        f"answers the same as ever: {ends[End.SAME]} of {ends.total()}": set(ends) == {End.SAME},
        f"verifiers follow: {quiet}, {loaded}, {noise}, {back}": quiet == back < loaded < noise,
        "draft workers go and come back:": min(drafts for _, drafts in sizes[2]) == 0 < sizes[3][-1][1],
    }
    return stats.bars(bars)


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments:
        met = asyncio.run(measure())
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
