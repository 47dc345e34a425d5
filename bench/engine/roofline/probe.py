"""Peak memory bandwidth and arithmetic rates, from probe.cpp. It is compiled into Paceline's cache on first use."""

import ctypes
import hashlib
import os
import platform
import shutil
import statistics
from functools import cache
from pathlib import Path
from typing import NamedTuple

import torch  # noqa: F401  # loads the OpenMP runtime
from paceline.common.types.errors import Unavailable
from paceline.engine.loader import cache_folder, subprocesses

_SOURCE = Path(__file__).with_name("probe.cpp")
_COMPILE_FLAGS = ("-std=c++17", "-O2", "-fopenmp", "-fPIC")
_LINK_FLAGS = ("-shared",)  # without -fopenmp: a second OpenMP runtime would compete with torch's for the cores
_TRIAL_ROUNDS = 10_000
_PEAK_S = 0.005  # duration of one measurement of a peak
_LINE_BYTES = 64
_BURST_LINES = 4  # as in probe.cpp
_STREAM_COUNTS = (1, 8)
_TRIALS = 5


class Peaks(NamedTuple):
    """The names of the peaks that limit a kernel variant."""

    floats: str
    integers: str  # for block formats, whose activations are int8


PEAKS = {
    "amx": Peaks("amx bf16", "amx int8"),
    "avx512bf16": Peaks("avx512 bf16", "avx512 int8"),
    "avx512vnni": Peaks("avx512", "avx512 int8"),
    "avx512": Peaks("avx512", "avx512bw int8"),
    "avxvnni": Peaks("avx2", "avxvnni int8"),
    "avx2": Peaks("avx2", "avx2 int8"),
    "neondot": Peaks("neon", "neondot int8"),
    "neon": Peaks("neon", "neon int8"),
    "scalar": Peaks("scalar", "scalar"),
}


class Probe:
    """Measures peak arithmetic rates in registers, on ``threads`` threads at once."""

    def __init__(self, threads: int) -> None:
        """Raises Unavailable without a C++ compiler, or if torch does not use libgomp."""
        self.library = _library()
        self.threads = threads
        self._indices: dict[str, int] = {}
        index = 0
        while (name := self.library.probe_name(index)) is not None:
            if name:
                self._indices[name.decode()] = index
            index += 1
        self._rounds = {name: self._calibrate_rounds(index) for name, index in self._indices.items()}

    @property
    def names(self) -> tuple[str, ...]:
        """The peaks whose instructions this processor supports."""
        return tuple(self._indices)

    def peak(self, name: str) -> float:
        """Measure operations per second, counting multiplications and additions separately."""
        index = self._indices[name]
        rounds = self._rounds[name]
        operations = self.library.probe_operations(index) * rounds * self.threads
        return float(operations / self.library.probe_compute(index, rounds, self.threads))

    def _calibrate_rounds(self, index: int) -> int:
        """Return the number of rounds that takes about ``_PEAK_S``."""
        trial_s = min(self.library.probe_compute(index, _TRIAL_ROUNDS, self.threads) for _ in range(_TRIALS))
        return max(_TRIAL_ROUNDS, int(_TRIAL_ROUNDS * _PEAK_S / trial_s))


class Stream:
    """Measures sequential read bandwidth, with the page size and streams per thread that are fastest here."""

    def __init__(self, probe: Probe, size: int) -> None:
        """``size`` is in bytes, and is rounded up to divide evenly among threads and streams."""
        self._library = probe.library
        self._threads = probe.threads
        unit = _LINE_BYTES * _BURST_LINES * max(_STREAM_COUNTS) * self._threads
        self.size = -(-size // unit) * unit
        buffers = [self._library.probe_allocate(self.size, huge) for huge in (0, 1)]
        candidates = [(buffer, streams) for buffer in buffers if buffer for streams in _STREAM_COUNTS]
        if not candidates:
            raise MemoryError(f"cannot allocate {size} bytes for the bandwidth probe")
        seconds = {candidate: [self._read_s(*candidate) for _ in range(_TRIALS)] for candidate in candidates}
        self._buffer, self._streams = min(candidates, key=lambda candidate: statistics.median(seconds[candidate]))
        page_size = "huge" if self._buffer == buffers[1] else "small"
        self.description = f"streams per thread: {self._streams}, {page_size} pages"

    def rate(self) -> float:
        """Measure bytes per second."""
        return self.size / self._read_s(self._buffer, self._streams)

    def _read_s(self, buffer: int, streams: int) -> float:
        return float(self._library.probe_read(buffer, self.size, streams, self._threads))


@cache
def _library() -> ctypes.CDLL:
    maps = Path("/proc/self/maps").read_text().splitlines()
    runtime = next((line.split(maxsplit=5)[-1] for line in maps if "/libgomp" in line), None)
    compiler = shutil.which(os.environ.get("CXX", "c++"))
    if runtime is None or compiler is None:
        raise Unavailable("the roofline probe needs a C++ compiler (g++) and a torch built with libgomp")
    ctypes.CDLL(runtime, mode=os.RTLD_NOLOAD | ctypes.RTLD_GLOBAL)  # makes its symbols visible to the probe
    parts = (_SOURCE.read_text(), *_COMPILE_FLAGS, *_LINK_FLAGS, platform.machine())
    digest = hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]

    def build(staging: Path) -> Path:
        target = staging / "built"
        target.mkdir()
        compiled = str(staging / "probe.o")
        failure = "cannot build the roofline probe"
        subprocesses.run_tool([compiler, *_COMPILE_FLAGS, "-c", str(_SOURCE), "-o", compiled], failure)
        subprocesses.run_tool([compiler, *_LINK_FLAGS, compiled, "-o", str(target / "probe.so")], failure)
        return target

    folder = cache_folder.ensure_built(cache_folder.cache_root() / f"probe-{digest}", build, lambda line: None)
    library = ctypes.CDLL(str(folder / "probe.so"))
    pointer, long, double = ctypes.c_void_p, ctypes.c_long, ctypes.c_double
    for name, result, arguments in (
        ("name", ctypes.c_char_p, (long,)),
        ("operations", double, (long,)),
        ("compute", double, (long, long, long)),
        ("read", double, (pointer, long, long, long)),
        ("allocate", pointer, (long, long)),
    ):
        function = getattr(library, f"probe_{name}")  # attribute access caches it; library[name] does not
        function.restype = result
        function.argtypes = arguments
    return library
