"""Checks the results and the speed of the AMX kernels, and prints a report as JSON.

``amx.py`` runs this file by path, with the paths of the OpenMP runtime and the kernels. It imports neither torch nor
Paceline, so that it starts quickly.
"""

import ctypes
import hashlib
import itertools
import json
import math
import mmap
import os
import resource
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

# What ``dense_digest`` returns with the scalar model of the instructions. A new value needs a new numerics revision.
DENSE_DIGEST = "a2af3b0919fde750"
ROW_COUNTS = (64, 32, 16, 8, 4)  # at which block formats are timed

# Tiles have 16 times the peak rate of float32 vectors, so a working processor is nowhere near this limit.
_MAX_SLOWDOWN = 2.0
_MIN_BLOCK_SPEEDUP = 1.1
_SAMPLES, _MAX_SAMPLES = 5, 200
_TIMED_MATRICES = 4  # used in turn, so that weights are not in the L2 cache
_CHECKED_ROWS = (1, 16, 19, 70)
_PANEL, _PANELS, _INPUTS = 32, 3, 588  # two chunks, and a partial step

Timer = Callable[[], float]  # runs a matmul and returns its seconds


class Linear(ctypes.Structure):
    """``Linear`` of kernels.h."""

    _fields_ = [
        ("weights", ctypes.c_void_p), ("scales", ctypes.c_void_p), ("bias", ctypes.c_void_p),
        ("block_format", ctypes.c_long), ("outputs", ctypes.c_long), ("next", ctypes.c_void_p),
    ]  # fmt: skip


def check_results(library: ctypes.CDLL) -> str | None:
    """Return the kind of weights that gives wrong results, if there is one."""
    if dense_digest(library) != DENSE_DIGEST:
        return "bfloat16 or int8 weights"
    weights = _aligned(_numbers("weights", _PANELS * _PANEL * _INPUTS))
    inputs = _aligned(_numbers("inputs", max(_CHECKED_ROWS) * _INPUTS))
    for block_format in _block_formats(library):
        results = []
        for min_rows in (1, 0):
            library.paceline_amx_set_min_rows(block_format, min_rows)
            results.append(_products(library, inputs, Linear(ctypes.addressof(weights), block_format=block_format)))
        if results[0] != results[1]:
            return f"block format {block_format}"
    return None


def dense_digest(library: ctypes.CDLL) -> str:
    """Hash products with bfloat16 and int8 weights.

    In every other row the terms cancel. That leaves only rounding errors, which reveal the order of the additions.
    """
    half = _INPUTS // 2
    rows = (_numbers(f"{r}", half) + _numbers(f"{r}", half, negated=r % 2 == 1) for r in range(max(_CHECKED_ROWS)))
    inputs, scales = _aligned(b"".join(rows)), _aligned(_numbers("scales", _PANELS * _PANEL))
    digest = hashlib.sha256()
    for count, scales_address in ((half * _PANEL, None), (half * _PANEL // 2, ctypes.addressof(scales))):
        weights = _aligned(b"".join(2 * _numbers(f"panel {panel}", count) for panel in range(_PANELS)))
        digest.update(_products(library, inputs, Linear(ctypes.addressof(weights), scales_address)))
    return digest.hexdigest()[:16]


def measure(library: ctypes.CDLL, outputs: int = 1024, k: int = 2048) -> dict[str, Any]:
    """Time tiles against vectors on one thread."""
    weights = _aligned(_numbers("weights", 2 * k) * (outputs * _TIMED_MATRICES))  # all sized for float32
    inputs, out = _aligned(_numbers("inputs", 2 * k) * max(ROW_COUNTS)), _aligned(bytes(4 * outputs * max(ROW_COUNTS)))
    offsets = itertools.cycle(range(0, len(weights), 4 * k * outputs))

    def seconds(dtype: str, rows: int, block_format: int = 0) -> float:
        linear = Linear(ctypes.addressof(weights) + next(offsets), block_format=block_format, outputs=outputs)
        multiply = getattr(library, f"paceline_product_{dtype}")
        started = time.perf_counter()
        multiply(inputs, ctypes.byref(linear), None, out, *map(ctypes.c_long, (rows, k, outputs, 1)))
        return time.perf_counter() - started

    def block_seconds(block_format: int, rows: int, tiles: bool) -> float:
        library.paceline_amx_set_min_rows(block_format, int(tiles))
        return seconds("bfloat16", rows, block_format)

    return {
        "slow": is_clearly_slower(partial(seconds, "bfloat16", 32), partial(seconds, "float32", 32)),
        "min_rows": [min_winning_rows(partial(block_seconds, number)) for number in _block_formats(library)],
    }


def is_clearly_slower(tiles: Timer, vectors: Timer) -> bool:
    """Compare best times. This decides the numerics class, so tiles get many chances of one undisturbed run."""
    tiles_s = vectors_s = math.inf
    for sample in range(1, _MAX_SAMPLES + 1):
        tiles_s, vectors_s = min(tiles_s, tiles()), min(vectors_s, vectors())
        if sample >= _SAMPLES and tiles_s <= _MAX_SLOWDOWN * vectors_s:
            return False
    return True


def min_winning_rows(seconds: Callable[[int, bool], float]) -> int:
    """Return the row count from which tiles always win, or 0. ``seconds`` takes the rows and whether to use tiles."""
    min_rows = 0
    for rows in ROW_COUNTS:
        best_s = {True: math.inf, False: math.inf}
        for tiles in (True, False) * _SAMPLES:
            best_s[tiles] = min(best_s[tiles], seconds(rows, tiles))
        if best_s[True] * _MIN_BLOCK_SPEEDUP > best_s[False]:
            break
        min_rows = rows
    return min_rows


def _block_formats(library: ctypes.CDLL) -> range:
    return range(1, library.paceline_amx_block_formats() + 1)


def _products(library: ctypes.CDLL, inputs: ctypes.Array[ctypes.c_char], linear: Linear) -> bytes:
    """Multiply on two threads, since each has to configure its own tiles."""
    linear.outputs, results = _PANELS * _PANEL - 1, b""
    for rows in _CHECKED_ROWS:
        out = _aligned(bytes(2 * rows * linear.outputs))
        sizes = map(ctypes.c_long, (rows, _INPUTS, linear.outputs, 2))
        library.paceline_product_bfloat16(inputs, ctypes.byref(linear), None, out, *sizes)
        results += bytes(out)
    return results


def _numbers(seed: str, count: int, *, negated: bool = False) -> bytes:
    """Pseudorandom bfloat16 of magnitude 1/8 to 2. They are normal as float16 and float32 too, so fit any format."""
    data = bytearray(hashlib.shake_128(seed.encode()).digest(2 * count))
    data[1::2] = data[1::2].translate(bytes((byte & 0x81 | 0x3E) ^ (0x80 * negated) for byte in range(256)))
    return bytes(data)


def _aligned(data: bytes) -> ctypes.Array[ctypes.c_char]:
    memory = mmap.mmap(-1, len(data), flags=mmap.MAP_PRIVATE)
    memory.write(data)
    return (ctypes.c_char * len(data)).from_buffer(memory)


def main(openmp_path: str, kernels_path: str, *timed_shape: str) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.CDLL(openmp_path, mode=ctypes.RTLD_GLOBAL)
    library = ctypes.CDLL(kernels_path)
    if error := library.paceline_amx_request_permission():
        sys.exit(f"the operating system does not permit AMX ({os.strerror(error)})")
    if wrong := check_results(library):
        sys.exit(f"wrong results with {wrong}")
    sys.stdout.write(json.dumps(measure(library, *map(int, timed_shape))) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
