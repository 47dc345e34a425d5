"""Spreads memory over the NUMA nodes.

Linux puts a page on the node of the thread that first touches it. One thread loads the weights and all threads read
them, so without a policy a step would be limited to one node's memory bandwidth.
"""

import ctypes
import platform
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from paceline.common.runtime.machine.cgroups import ROOT
from paceline.common.runtime.machine.resources import available_cpus

MPOL_DEFAULT = 0
MPOL_INTERLEAVE = 3
# The C library wraps neither system call, and libnuma is rarely installed.
_GET_MEMPOLICY = {"x86_64": 239, "aarch64": 236}
_SET_MEMPOLICY = {"x86_64": 238, "aarch64": 237}
_MAX_NODES = 1024


@contextmanager
def interleaved_memory(nodes: Collection[int] | None = None) -> Iterator[None]:
    """Interleave the pages that this thread allocates, page cache included. Threads started within keep the policy.

    ``nodes`` default to those of this process's CPUs. Does nothing on one node, if the system refuses, or if a policy
    is already set, as by numactl.
    """
    nodes = nodes_of(available_cpus()) if nodes is None else nodes
    is_set = len(nodes) > 1 and memory_policy() == MPOL_DEFAULT and set_memory_policy(MPOL_INTERLEAVE, nodes)
    try:
        yield
    finally:
        if is_set:
            set_memory_policy(MPOL_DEFAULT, ())


def nodes_of(cpus: Collection[int], root: Path = ROOT) -> set[int]:
    """Return the NUMA nodes of these CPUs, or none if the system does not tell. ``root`` contains sys/."""
    try:
        links = [link for cpu in cpus for link in (root / f"sys/devices/system/cpu/cpu{cpu}").glob("node[0-9]*")]
    except OSError:
        return set()
    return {int(link.name.removeprefix("node")) for link in links}


def memory_policy() -> int | None:
    """Return this thread's policy, or None if the system refuses, as in many containers."""
    mode = ctypes.c_int()
    return mode.value if _system_call(_GET_MEMPOLICY, ctypes.addressof(mode), 0, 0, 0, 0) else None


def set_memory_policy(mode: int, nodes: Collection[int]) -> bool:
    """Set this thread's policy, and return whether that worked. Linux ignores nodes that the thread may not use."""
    bits = sum(1 << node for node in nodes)
    mask = ctypes.create_string_buffer(bits.to_bytes(_MAX_NODES // 8, "little"))
    return _system_call(_SET_MEMPOLICY, mode, ctypes.addressof(mask), _MAX_NODES + 1)  # Linux reads one bit less


def _system_call(numbers: dict[str, int], *arguments: int) -> bool:
    number = numbers.get(platform.machine())
    if platform.system() != "Linux" or number is None:
        return False
    status: int = ctypes.CDLL(None).syscall(*map(ctypes.c_long, (number, *arguments)))
    return status == 0
