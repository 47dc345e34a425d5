"""Counts a stand-in engine's steps and CPU time, so that a benchmark can tell them apart from the service's."""

import mmap
import os
import struct
from pathlib import Path
from typing import NamedTuple

FOLDER_VARIABLE = "FAKE_ENGINE_METERS"  # if it is set, each process keeps its totals in a file there
_LAYOUT = struct.Struct("qqd")


class EngineWork(NamedTuple):
    steps: int = 0
    rows: int = 0
    cpu_s: float = 0.0


class EngineMeter:
    def __init__(self, folder: Path) -> None:
        with (folder / str(os.getpid())).open("a+b") as file:
            file.truncate(_LAYOUT.size)
            self._totals = mmap.mmap(file.fileno(), _LAYOUT.size)

    @classmethod
    def from_environment(cls) -> EngineMeter | None:
        folder = os.environ.get(FOLDER_VARIABLE)
        return cls(Path(folder)) if folder else None

    def add_step(self, rows: int, cpu_s: float) -> None:
        steps, total_rows, total_cpu_s = _LAYOUT.unpack(self._totals)
        self._totals[:] = _LAYOUT.pack(steps + 1, total_rows + rows, total_cpu_s + cpu_s)


def read_work(folder: Path, pid: int) -> EngineWork:
    """Return the totals of a process, which are zero if it has no stand-in engine."""
    path = folder / str(pid)
    return EngineWork(*_LAYOUT.unpack(path.read_bytes())) if path.exists() else EngineWork()
