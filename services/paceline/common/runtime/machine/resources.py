"""Describes the processors that this process computes on."""

import hashlib
import os
import socket
import sys
from collections.abc import Iterable
from pathlib import Path

from paceline.common.types.workers import ComputeResources

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def available_cpus() -> frozenset[int]:
    return frozenset(os.sched_getaffinity(0) if sys.platform == "linux" else range(os.cpu_count() or 1))


def local_resources(*, threads: int = 0, gpus: Iterable[str] = ()) -> ComputeResources:
    """Describe a worker that computes with ``threads`` CPU threads, or on the GPUs with these UUIDs."""
    cpus = available_cpus() if threads else frozenset()
    # NVML prefixes a UUID, and torch does not.
    return ComputeResources(_host_id(), cpus, threads, frozenset(gpu.removeprefix("GPU-") for gpu in gpus))


def _host_id() -> str:
    """Containers have their own host names, but share the kernel's boot id."""
    try:
        name = _BOOT_ID.read_text()
    except OSError:
        name = socket.gethostname()
    return hashlib.blake2b(name.encode(), digest_size=8).hexdigest()
