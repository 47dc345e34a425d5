"""How many compute threads this machine can run, and how many a model can use."""

from collections.abc import Collection, Iterator
from pathlib import Path

from paceline.common.runtime.machine.cgroups import ROOT, cgroups_of, read_system_file
from paceline.common.runtime.machine.resources import available_cpus

_MIN_THREADS = 2  # one thread cannot use a core's memory bandwidth, and a barrier of two is cheap
_PARAMETERS_PER_THREAD = 16_000_000  # with fewer, a small model's matmuls have about one panel for each thread
_MAX_THREADS = 512  # the limit of engine.threads


def usable_cores(cpus: Collection[int] | None = None, root: Path = ROOT) -> int:
    """Count the physical cores behind ``cpus``, by default this process's, within its cgroups' CPU quotas.

    A single core counts twice if it has two hyperthreads. ``root`` contains proc/ and sys/.
    """
    cpus = available_cpus() if cpus is None else cpus
    physical = len({_siblings(cpu, root) for cpu in cpus})
    cores = max(physical, min(_MIN_THREADS, len(cpus)))
    return max(1, min(cores, _MAX_THREADS, *_quotas(root)))


def useful_threads(num_parameters: int) -> int:
    """Estimate the thread count beyond which a model's steps get no faster."""
    return max(_MIN_THREADS, num_parameters // _PARAMETERS_PER_THREAD)


def _siblings(cpu: int, root: Path) -> str:
    """Name the hyperthreads of a CPU's core. Without that information, each CPU is a core."""
    return read_system_file(root / f"sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list") or str(cpu)


def _quotas(root: Path) -> Iterator[int]:
    """Yield quotas in CPUs. They are rounded down, because a team that exceeds one stalls until the next period."""
    for folder, version in cgroups_of("cpu", root):
        if version == 1:
            quota = read_system_file(folder / "cpu.cfs_quota_us")
            period = read_system_file(folder / "cpu.cfs_period_us")
        else:
            quota, _, period = read_system_file(folder / "cpu.max").partition(" ")
        if quota.isdecimal() and period.isdecimal() and int(period):  # no limit is "max" or -1
            yield int(quota) // int(period)
