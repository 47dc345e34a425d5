"""Runs the selected cases of a scenario on shared clusters, and stores each case's report as soon as it ends."""

import asyncio
import time
import traceback
from argparse import Namespace
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from paceline.local.child import ChildState

from bench.lib import report, stats
from bench.speculation.pair.cases import exit_status
from bench.speculation.pair.memory import cluster_peaks
from bench.speculation.pair.testbed import Testbed


@dataclass(frozen=True)
class Scenario[Bed: Testbed]:
    report_prefix: str
    start: Callable[[str, Namespace], AbstractAsyncContextManager[Bed]]
    cases: Mapping[str, Mapping[str, Callable[[Bed], Awaitable[bool]]]]  # by the cluster that they share, and by name

    @property
    def names(self) -> list[str]:
        return [name for cases in self.cases.values() for name in cases]


class _SharedCluster[Bed: Testbed]:
    """Started by the first case that needs it, and again only after a case has crashed or stopped it."""

    def __init__(self, start: Callable[[], AbstractAsyncContextManager[Bed]]) -> None:
        self._start = start
        self._stack = AsyncExitStack()
        self._bed: Bed | None = None

    async def run(self, case: Callable[[Bed], Awaitable[bool]]) -> bool:
        if self._bed is None:
            self._bed = await self._stack.enter_async_context(self._start())
        cluster = self._bed.cluster
        print(f"{' + '.join(Path(model).name for model in cluster.models)}; {cluster.cpu_allocation}")
        try:
            passed = await case(self._bed)
        except Exception:
            await self.stop()  # the case's requests may still be running
            raise
        if cluster.processes["router"].state is ChildState.READY:
            print(f"peak memory since the cluster started, MB: {cluster_peaks(cluster)}")
        else:
            await self.stop()
        return passed

    async def stop(self) -> None:
        self._bed = None
        await self._stack.aclose()


def run_scenario[Bed: Testbed](
    scenario: Scenario[Bed], arguments: Namespace, argv: Sequence[str], results: Path
) -> int:
    """Return the exit status."""
    header = report.header("pair", argv)
    passed: dict[str, bool] = {}

    async def run_case(name: str, place: str, case: Callable[[], Awaitable[bool]]) -> None:
        if name not in arguments.cases:
            return
        started = time.monotonic()
        print()
        with report.reporting(f"{scenario.report_prefix}_{name}", arguments, results):
            print(f"{header}\n\ncase {name}, {place}", flush=True)
            try:
                passed[name] = await case()
            except Exception as error:  # noqa: BLE001  # the other cases still run
                traceback.print_exc()
                passed[name] = stats.bars({f"the case completes: {type(error).__name__}": False})
            minutes = (time.monotonic() - started) / 60
            print(f"case {name} {'passed' if passed[name] else 'FAILED'} in {minutes:.1f} minutes", flush=True)

    async def run_on_cluster(target: str) -> None:
        cluster = _SharedCluster(partial(scenario.start, target, arguments))
        try:
            for name, case in scenario.cases[target].items():
                await run_case(name, f"{target} cluster", partial(cluster.run, case))
        finally:
            await cluster.stop()

    for target in scenario.cases:
        asyncio.run(run_on_cluster(target))
    return exit_status(passed, check=arguments.check)
