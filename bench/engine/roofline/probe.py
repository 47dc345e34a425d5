"""What this machine can do at most: see probe.cpp, which is built when it is first needed, into Paceline's cache."""

from __future__ import annotations

import ctypes
import hashlib
import os
import platform
import shutil
import statistics
from functools import cache
from pathlib import Path

import torch  # noqa: F401  # brings the OpenMP runtime
from paceline.engine.loader import resolver
from paceline.types.errors import Unavailable

_SOURCE = Path(__file__).with_name("probe.cpp")
# No runtime is named when linking: a second one beside torch's would fight it for the processors.
_COMPILE, _LINK = ("-std=c++17", "-O2", "-fopenmp", "-fPIC"), ("-shared",)
_TRIAL_ROUNDS, _PEAK_S = 10_000, 0.005
_LINE_BYTES, _BURST, _STREAMS = 64, 4, (1, 8)
_TRIALS = 5


class Probe:
    """Peak rates of arithmetic in registers, on so many threads at once."""

    def __init__(self, threads: int) -> None:
        """Raises Unavailable if there is no compiler, or not the OpenMP runtime it compiles for."""
        self.library, self.threads = _library(), threads
        self._indices: dict[str, int] = {}
        index = 0
        while (name := self.library.probe_name(index)) is not None:
            if name:
                self._indices[name.decode()] = index
            index += 1
        self._rounds = {name: self._fitting(index) for name, index in self._indices.items()}

    @property
    def names(self) -> tuple[str, ...]:
        """Of the peaks this processor has the instructions for."""
        return tuple(self._indices)

    def peak(self, name: str) -> float:
        """Multiplications and additions a second, just now."""
        index, rounds = self._indices[name], self._rounds[name]
        operations = self.library.probe_operations(index) * rounds * self.threads
        return float(operations / self.library.probe_compute(index, rounds, self.threads))

    def _fitting(self, index: int) -> int:
        """How many rounds take some milliseconds."""
        trial = min(self.library.probe_compute(index, _TRIAL_ROUNDS, self.threads) for _ in range(_TRIALS))
        return max(_TRIAL_ROUNDS, int(_TRIAL_ROUNDS * _PEAK_S / trial))


class Stream:
    """Memory read from one end to the other: by each thread in one or several streams, of small or of huge pages,
    whichever is fastest here."""

    def __init__(self, probe: Probe, size: int) -> None:
        """``size``: bytes, rounded up to what threads and streams divide."""
        self._library, self._threads = probe.library, probe.threads
        unit = _LINE_BYTES * _BURST * max(_STREAMS) * self._threads
        self.size = -(-size // unit) * unit
        rooms = [self._library.probe_room(self.size, huge) for huge in (0, 1)]
        ways = [(room, streams) for room in rooms if room for streams in _STREAMS]
        if not ways:
            raise MemoryError(f"expected {size} bytes to read")
        taken = {way: [self._read(*way) for _ in range(_TRIALS)] for way in ways}
        self._way = min(ways, key=lambda way: statistics.median(taken[way]))
        self.told = f"{self._way[1]} streams a thread, {'huge' if self._way[0] == rooms[1] else 'small'} pages"

    def rate(self) -> float:
        """Bytes a second, just now."""
        return self.size / self._read(*self._way)

    def _read(self, room: int, streams: int) -> float:
        return float(self._library.probe_read(room, self.size, streams, self._threads))


@cache
def _library() -> ctypes.CDLL:
    maps = Path("/proc/self/maps").read_text().splitlines()
    runtime = next((line.split(maxsplit=5)[-1] for line in maps if "/libgomp" in line), None)
    compiler = shutil.which(os.environ.get("CXX", "c++"))
    if runtime is None or compiler is None:
        raise Unavailable("the roofline's probe needs a C++ compiler (g++) and a torch built with libgomp")
    ctypes.CDLL(runtime, mode=os.RTLD_NOLOAD | ctypes.RTLD_GLOBAL)  # where the probe will find it
    parts = (_SOURCE.read_text(), *_COMPILE, *_LINK, platform.machine())
    digest = hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]

    def build(staging: Path) -> Path:
        target = staging / "built"
        target.mkdir()
        compiled, failure = str(staging / "probe.o"), "cannot build the roofline's probe"
        resolver.run_tool([compiler, *_COMPILE, "-c", str(_SOURCE), "-o", compiled], failure)
        resolver.run_tool([compiler, *_LINK, compiled, "-o", str(target / "probe.so")], failure)
        return target

    folder = resolver.ensure_built(resolver.cache_root() / f"probe-{digest}", build, lambda line: None)
    library = ctypes.CDLL(str(folder / "probe.so"))
    pointer, long, double = ctypes.c_void_p, ctypes.c_long, ctypes.c_double
    for name, result, arguments in (
        ("name", ctypes.c_char_p, (long,)),
        ("operations", double, (long,)),
        ("compute", double, (long, long, long)),
        ("read", double, (pointer, long, long, long)),
        ("room", pointer, (long, long)),
    ):
        function = getattr(library, f"probe_{name}")  # kept, unlike what library[…] gives
        function.restype, function.argtypes = result, arguments
    return library
