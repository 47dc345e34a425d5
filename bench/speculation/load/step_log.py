"""Collects the steps of a local cluster's verifier, for ``drift``."""

import statistics
import time
from collections.abc import Awaitable, Sequence
from pathlib import Path

from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec

from bench.lib.usage import usage
from bench.speculation.load.drift import BurstTimes, Step


class StepLog:
    def __init__(self, folder: Path) -> None:
        self._file = folder / "steps"
        self._delay_flag = folder / "delay"

    @property
    def commands(self) -> dict[str, tuple[str, ...]]:
        """For the cluster's specification."""
        script = Path(__file__).with_name("logged_verifier.py")
        return {**ClusterSpec().commands, "verifier": (str(script), str(self._file), str(self._delay_flag))}

    async def time[T](
        self, workers: LocalWorkers, work: Awaitable[T], planted_delay: float = 0.0
    ) -> tuple[T, BurstTimes]:
        """``planted_delay`` is the share of each step for which the engine then idles."""
        pid = workers.processes["verifier-0"].pid
        assert pid is not None, "the verifier is running"
        self._file.write_text("")
        if planted_delay:
            self._delay_flag.write_text(str(planted_delay))
        before = usage([pid])
        started_s = time.perf_counter()
        result = await work
        wall_s = time.perf_counter() - started_s
        threads = (usage([pid]) - before).threads.values()
        self._delay_flag.unlink(missing_ok=True)
        computing = [spent for name, spent in threads if name == "engine" and spent.cpu_ms]
        preempted_s = statistics.fmean(spent.waited_ms for spent in computing) / 1e3
        steps = [Step(*map(float, line.split())) for line in self._file.read_text().splitlines()]
        return result, BurstTimes(wall_s, steps, preempted_s)


def describe_work(bursts: Sequence[BurstTimes]) -> str:
    steps = [step for burst in bursts for step in burst.steps]
    wall_s = sum(burst.wall_s for burst in bursts)
    idle = 1 - sum(step.duration_s for step in steps) / wall_s
    preempted = sum(burst.preempted_s for burst in bursts) / wall_s
    rows = sum(step.num_rows for step in steps)
    return f"{len(steps)} steps, {rows:.0f} rows, engine idle {idle:.1%}, preempted {preempted:.1%}"
