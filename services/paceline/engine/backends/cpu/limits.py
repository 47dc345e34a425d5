"""What this processor can do at most, as kernels/limits.cpp measures it: kernels cannot be faster."""

from __future__ import annotations

import ctypes
import time

import torch
from torch import Tensor

_ROUNDS = 1_000_000  # some milliseconds


class PeakRates:
    """Rates of all threads together, each measured anew whenever it is asked for."""

    def __init__(self, library: ctypes.CDLL, threads: int) -> None:
        """``library``: of a variant, whose registers and instructions are used."""
        self._stream, self._peak = library["paceline_stream"], library["paceline_peak"]
        pointer, long = ctypes.c_void_p, ctypes.c_long
        self._stream.argtypes, self._peak.argtypes = (pointer, long, pointer, long), (long, pointer, long)
        self._stream.restype, self._peak.restype = None, ctypes.c_double
        self._threads = threads
        self._out = torch.empty(threads, dtype=torch.int64)

    def read_rate(self, room: Tensor) -> float:
        """Bytes a second, of ``room``, which should be larger than any cache."""
        started = time.perf_counter()
        self._stream(room.data_ptr(), room.nbytes, self._out.data_ptr(), self._threads)
        return room.nbytes / (time.perf_counter() - started)

    def operation_rate(self) -> float:
        """Multiplications and additions a second."""
        return float(self._peak(_ROUNDS, self._out.data_ptr(), self._threads))
