"""The memory and file descriptors of the permanent members' processes, including Ray's."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple, TextIO

import psutil

from bench.lib import stats
from tests.acceptance.soak.cluster import Cluster
from tests.support.waiting import until

MAX_GROWTH_PERCENT = 5
SAMPLE_INTERVAL_S = 5.0
SETTLE_S = 6  # longer than a dead worker stays in the registry


class Footprint(NamedTuple):
    name: str
    memory_mb: float  # resident, without mapped files: libraries would hide growth, and the kernel may evict them
    open_descriptors: int
    cpu_s: float
    pool_shortfall: int = 0  # how far its connections to Redis are below their peak so far

    @property
    def descriptors(self) -> int:
        """A failover empties the connection pools. Counting them at their peak keeps its timing out of the result."""
        return self.open_descriptors + self.pool_shortfall


Footprints = Mapping[int, Footprint]  # by process id


class Sampler:
    def __init__(self, cluster: Cluster, log: TextIO) -> None:
        self._cluster = cluster
        self._log = log
        self._peak_connections = Counter[int]()  # to Redis, by process id

    async def run(self, num_responses: Callable[[], int]) -> None:
        print("time", "responses", "pid", *Footprint._fields, sep=",", file=self._log)
        while True:
            for pid, footprint in self.sample().items():
                print(round(time.time()), num_responses(), pid, *footprint, sep=",", file=self._log, flush=True)
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    def sample(self) -> Footprints:
        """Raises psutil.NoSuchProcess if a permanent member has exited."""
        found = {}
        for role, member in self._cluster.permanent.items():
            serving, root = psutil.Process(member.pid), psutil.Process(member.ready.pid)
            found[member.pid] = _footprint(role, serving, self._pool_shortfall(serving))
            for process in (root, *root.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    name = "host" if process is root else process.name().partition(".")[0]
                    found.setdefault(process.pid, _footprint(f"{role}: {name}", process))
        return found

    async def at_rest(self) -> Footprints:
        """Measure without clients, whose connections vary by more than the bar, and without briefly open files."""

        async def idle() -> bool:
            return not any([await self._cluster.num_sessions(member) for member in self._cluster.running])

        await until(idle, "every session to end")
        samples = []
        for _ in range(SETTLE_S):
            await asyncio.sleep(1)
            samples.append(self.sample())
        for role, member in self._cluster.permanent.items():
            process = psutil.Process(member.pid)
            peers = sorted(str(tuple(connection.raddr)) for connection in process.net_connections())
            print(f"# {role} at rest:", *peers, *(file.path for file in process.open_files()), file=self._log)
        settled = {}
        for pid, last in samples[-1].items():
            fewest = min((sample.get(pid, last) for sample in samples), key=lambda footprint: footprint.descriptors)
            settled[pid] = fewest._replace(memory_mb=last.memory_mb)
        return settled

    def _pool_shortfall(self, process: psutil.Process) -> int:
        ports = {
            node.port for redis in (self._cluster.redis, self._cluster.state) for node in (redis.primary, redis.replica)
        }
        count = sum(item.raddr.port in ports for item in process.net_connections("tcp4") if item.raddr)
        self._peak_connections[process.pid] = max(self._peak_connections[process.pid], count)
        return self._peak_connections[process.pid] - count


def _footprint(name: str, process: psutil.Process, pool_shortfall: int = 0) -> Footprint:
    memory, cpu_s = process.memory_info(), sum(process.cpu_times()[:2])
    return Footprint(name, (memory.rss - memory.shared) / 1e6, process.num_fds(), cpu_s, pool_shortfall)


def print_footprints(start: Footprints, halfway: Footprints, end: Footprints) -> None:
    print(f"\n{'':30}{'anonymous memory, MB':>27}{'open descriptors':>27}{'with Redis pools at peak':>27}")
    print(f"{'permanent process':30}{'    start  halfway      end' * 3}   CPU, s")
    for pid in (pid for pid in end if pid in start):
        samples = start[pid], halfway[pid], end[pid]
        cells = [f"{item.memory_mb:9.1f}" for item in samples]
        cells += [f"{getattr(item, field):9}" for field in ("open_descriptors", "descriptors") for item in samples]
        print(f"{end[pid].name:30}", *cells, f"{end[pid].cpu_s:9.0f}", sep="")


def check_growth(halfway: Footprints, end: Footprints) -> bool:
    """Judge each process by itself, so that the limit of one does not excuse the others."""
    met = True
    for pid, before in halfway.items():
        if pid not in end or not (before.memory_mb and before.descriptors):  # a zombie has neither
            continue
        for label, field in (("memory", "memory_mb"), ("descriptors", "descriptors")):
            percent = 100 * (getattr(end[pid], field) / getattr(before, field) - 1)
            figure = f"{before.name}: growth of {label} in the second half, %,"
            met &= stats.at_most(figure, percent, MAX_GROWTH_PERCENT)
    return met
