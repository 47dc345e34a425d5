"""Asks nvidia-smi for the GPUs. ``make gpu`` runs this before it installs anything, so it needs no packages."""

import csv
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import takewhile

VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"
DEVICE_ORDER = "CUDA_DEVICE_ORDER"
PCI_ORDER = "PCI_BUS_ID"  # as nvidia-smi numbers GPUs; CUDA's default puts the fastest first
_TIMEOUT_S = 15.0  # without the persistence daemon, each GPU takes about a second
_KILL_WAIT_S = 1.0
_FIELDS = ("index", "uuid", "name", "memory.total", "memory.free", "driver_version")
_NEWER_FIELDS = ("compute_cap", "mig.mode.current")  # old drivers refuse a query that has them
_MIN_CAPABILITY = 7.5
_MIN_DRIVERS = {12: 525, 13: 580}  # by CUDA's major version
_PYPI_CUDA = 13


@dataclass(frozen=True, slots=True)
class Gpu:
    """A value that nvidia-smi does not report is 0, such as the memory of a MIG instance or unified memory."""

    id: str  # for CUDA_VISIBLE_DEVICES
    name: str = "unknown model"
    total_bytes: int = 0
    free_bytes: int = 0
    capability: float = 0.0

    @property
    def is_too_old(self) -> bool:
        return 0 < self.capability < _MIN_CAPABILITY

    def __str__(self) -> str:
        return f"GPU {self.id} ({self.name})"


@dataclass(frozen=True, slots=True)
class Inventory:
    gpus: tuple[Gpu, ...] = ()  # the visible ones, in the order of cuda:0, cuda:1 and so on
    driver: str = ""  # empty if nvidia-smi gave no answer; ``gpus`` then only repeats CUDA_VISIBLE_DEVICES
    failure: str = ""  # why an installed nvidia-smi gave no answer


class _QueryFailed(Exception):
    pass


def find_gpus(timeout_s: float = _TIMEOUT_S) -> Inventory:
    """Blocks, but starts no process if nvidia-smi is missing or the GPUs are hidden."""
    ids = _visible_ids()
    unverified = Inventory(tuple(map(Gpu, ids or ())))
    if ids == [] or shutil.which("nvidia-smi") is None:
        return unverified
    try:
        try:
            rows = _query((*_FIELDS, *_NEWER_FIELDS), timeout_s)
        except _QueryFailed:
            rows = _query(_FIELDS, timeout_s)
    except subprocess.TimeoutExpired:
        return replace(unverified, failure=f"nvidia-smi did not answer within {timeout_s:g} s")
    except (_QueryFailed, OSError) as error:
        return replace(unverified, failure=f"nvidia-smi failed: {error}")
    gpus = []
    for gpu_id in ids or [row["index"] for row in rows]:
        if (gpu := _look_up(gpu_id, rows)) is None:  # CUDA ignores an invalid entry and all after it
            break
        gpus.append(gpu)
    return Inventory(tuple(gpus), rows[0]["driver_version"])


def incompatibility(inventory: Inventory, vllm_release: str | None) -> str:
    """Say why this build of vLLM, by default PyPI's, cannot use the GPUs. Empty if no reason is known."""
    if inventory.gpus and all(gpu.is_too_old for gpu in inventory.gpus):
        gpu = inventory.gpus[0]
        return f"vLLM needs compute capability {_MIN_CAPABILITY} or higher, and {gpu} has {gpu.capability}"
    build = re.search(r"\+cu(\d\d)", vllm_release or "")
    cuda = int(build[1]) if build else _PYPI_CUDA
    needed = _MIN_DRIVERS.get(cuda, 0)
    if 0 < _number(inventory.driver.partition(".")[0]) < needed and not _has_forward_compatibility():
        return f"vLLM's build for CUDA {cuda} needs NVIDIA driver {needed} or newer, so upgrade from {inventory.driver}"
    return ""


def _has_forward_compatibility() -> bool:
    """NVIDIA's cuda-compat libraries let a data-centre GPU run a newer CUDA than its driver has."""
    is_enabled = os.environ.get("VLLM_ENABLE_CUDA_COMPATIBILITY", "").strip().lower() in {"1", "true"}
    return is_enabled or "/compat" in os.environ.get("LD_LIBRARY_PATH", "")


def _visible_ids() -> list[str] | None:
    if VISIBLE_DEVICES not in os.environ:
        return None
    ids = dict.fromkeys(entry.strip() for entry in os.environ[VISIBLE_DEVICES].split(","))
    return list(takewhile(lambda entry: entry not in {"", "-1"}, ids))


def _query(fields: Sequence[str], timeout_s: float) -> list[dict[str, str]]:
    """Return a row for each GPU. The exit code is ignored, since one broken GPU among several sets it."""
    command = ["nvidia-smi", f"--query-gpu={','.join(fields)}", "--format=csv,noheader,nounits"]
    lines = _output(command, timeout_s).strip().splitlines()
    rows = [row for row in csv.reader(lines, skipinitialspace=True) if len(row) == len(fields) and row[0].isdecimal()]
    if not rows:
        raise _QueryFailed(lines[0] if lines else "it listed no GPU")
    return [dict(zip(fields, row, strict=True)) for row in rows]


def _output(command: Sequence[str], timeout_s: float) -> str:
    """``subprocess.run`` would wait for ever for a process that is stuck in the driver, and so cannot be killed."""
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)  # noqa: S603
    assert process.stdout is not None
    with closing(process.stdout):
        try:
            return process.communicate(timeout=timeout_s)[0].decode(errors="replace")
        finally:
            process.kill()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_KILL_WAIT_S)


def _look_up(gpu_id: str, rows: Sequence[dict[str, str]]) -> Gpu | None:
    if gpu_id.startswith("MIG-"):
        return Gpu(gpu_id, "MIG instance")
    is_uuid = gpu_id.startswith("GPU-")
    matches = [row for row in rows if (row["uuid"].startswith(gpu_id) if is_uuid else row["index"] == gpu_id)]
    if len(matches) != 1:
        return None
    has_other_order = os.environ.get(DEVICE_ORDER, PCI_ORDER) != PCI_ORDER and len({row["name"] for row in rows}) > 1
    if has_other_order and not is_uuid:
        return Gpu(gpu_id)
    row = matches[0]
    gpu = Gpu(gpu_id, row["name"], capability=_number(row.get("compute_cap", "")))
    total_mib, free_mib = row["memory.total"], row["memory.free"]
    if row.get("mig.mode.current") == "Enabled" or not (total_mib.isdecimal() and free_mib.isdecimal()):
        return gpu
    return replace(gpu, total_bytes=int(total_mib) << 20, free_bytes=int(free_mib) << 20)


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:  # such as [N/A]
        return 0.0
