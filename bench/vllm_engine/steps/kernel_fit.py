"""Fits a card's ``Kernels`` to the timings of vLLM's kernels that NVIDIA publishes in aiconfigurator (Apache-2.0)."""

import importlib
import sys
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from paceline.engine.loader import cache_folder, subprocesses
from paceline.local.gpu.cards import AllReduce, Card, Kernels
from paceline.local.gpu.step_time import matmul_seconds

from bench.speculation.pair.pairs import log_progress

SYSTEMS = {"h100-sxm": "h100_sxm", "h200": "h200_sxm", "a100-80gb": "a100_sxm", "l40s": "l40s"}  # NVIDIA's names
TIMINGS = "aiconfigurator-core==0.12.0"
_READER = "pyarrow>=18"
_16_BITS = ["bfloat16", "float16"]
# NVIDIA repeats each kernel on the same data. Smaller data would come from the L2 cache, which a model's never does.
_UNCACHED_BYTES = 128 << 20
_TINY_BYTES = 1 << 20  # a kernel that reads no more than this takes its shortest time
_TINY_MESSAGE_BYTES = 16 << 10
_MAX_ROWS = 2048
_COMPUTE_SHARES = np.arange(0.3, 1.0, 0.01)

Floats = NDArray[np.float64]
Table = dict[str, NDArray[Any]]


class Fit(NamedTuple):
    kernels: Kernels
    matmul_error: float  # this and the next: the median relative error, on data that is too large for the L2 cache
    attention_error: float


def fit(key: str, card: Card) -> Fit:
    folder = _installed() / "aiconfigurator_core" / "systems" / "data" / SYSTEMS[key]
    *matmul, matmul_error = _fit_matmuls(_table(folder / "gemm", "gemm_perf", gemm_dtype=_16_BITS), card)
    decodes = _table(
        folder / "attention", "generation_attention_perf", kv_cache_dtype=_16_BITS, head_dim=[64, 128], window_size=[0]
    )
    shortest_attention_s, kv_read_share, attention_error = _fit_attention(decodes, card)
    all_reduce = {
        ranks: _fit_all_reduce(
            _table(folder / "comm", "custom_allreduce_perf", backend=["vllm_graph"], num_gpus=[ranks])
        )
        for ranks in (2, 4, 8)
    }
    shortest_matmul_s, weight_read_share, compute_share = matmul
    kernels = Kernels(
        shortest_matmul_s, weight_read_share, compute_share, shortest_attention_s, kv_read_share, all_reduce
    )
    return Fit(kernels, matmul_error, attention_error)


def _fit_matmuls(table: Table, card: Card) -> tuple[float, float, float, float]:
    rows = table["m"]
    seconds = table["seconds"]
    weight_bytes = 2.0 * table["n"] * table["k"]
    shortest_s = float(np.median(seconds[(weight_bytes <= _TINY_BYTES) & (rows <= 16)]))
    uncached = (weight_bytes >= _UNCACHED_BYTES) & (rows <= _MAX_ROWS)
    peak_read_s = weight_bytes / card.bytes_per_s
    peak_compute_s = rows * weight_bytes / card.flops
    memory_bound = uncached & (rows <= 16)
    read_share = float(np.median(peak_read_s[memory_bound] / (seconds[memory_bound] - shortest_s)))

    def errors(compute_share: float) -> Floats:
        parts = peak_read_s[uncached] / read_share, peak_compute_s[uncached] / compute_share
        estimates_s = shortest_s + np.array(list(map(matmul_seconds, *parts)))
        ratios: Floats = estimates_s / seconds[uncached]
        return np.abs(ratios - 1)

    compute_share = float(min(_COMPUTE_SHARES, key=lambda share: errors(share).mean()))
    return shortest_s, read_share, compute_share, float(np.median(errors(compute_share)))


def _fit_attention(table: Table, card: Card) -> tuple[float, float, float]:
    seconds = table["seconds"]
    kv_bytes = 4.0 * table["batch_size"] * table["step"] * table["num_key_value_heads"] * table["head_dim"]
    is_usual = (table["num_heads"] <= 8 * table["num_key_value_heads"]) & (table["batch_size"] <= 256)
    shortest_s = float(np.median(seconds[is_usual & (kv_bytes <= _TINY_BYTES)]))
    uncached = is_usual & (kv_bytes >= _UNCACHED_BYTES)
    peak_read_s = kv_bytes[uncached] / card.bytes_per_s
    read_share = float(np.median(peak_read_s / (seconds[uncached] - shortest_s)))
    errors = np.abs((shortest_s + peak_read_s / read_share) / seconds[uncached] - 1)
    return shortest_s, read_share, float(np.median(errors))


def _fit_all_reduce(table: Table) -> AllReduce:
    seconds = table["seconds"]
    message_bytes = 2.0 * table["message_size"]
    shortest_s = float(np.median(seconds[message_bytes <= _TINY_MESSAGE_BYTES]))
    is_batch = (message_bytes >= 1 << 20) & (message_bytes <= 1 << 25)  # of 64 to 2,048 rows
    return AllReduce(shortest_s, float(np.median(message_bytes[is_batch] / (seconds[is_batch] - shortest_s))))


def _table(folder: Path, name: str, **allowed: list[Any]) -> Table:
    """Read the timings of the newest vLLM release. Older tables lack some columns, which are then not filtered."""
    file = max(folder.glob(f"vllm/*/{name}.parquet"), key=lambda path: tuple(map(int, path.parent.name.split("."))))
    stored = importlib.import_module("pyarrow.parquet").read_table(file)
    table = {column: np.array(values) for column, values in stored.to_pydict().items()}
    table["seconds"] = table["latency"] / 1e3
    kept = np.ones(stored.num_rows, bool)
    for column in allowed.keys() & table.keys():
        kept &= np.isin(table[column], allowed[column])
    return {column: values[kept] for column, values in table.items()}


def _installed() -> Path:
    """Both packages go into the cache, since nothing else needs them."""

    def install(staging: Path) -> Path:
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile"]
        subprocesses.run_tool(
            [*pip, "--target", str(staging / "packages"), TIMINGS, _READER], "cannot fetch the timings"
        )
        return staging / "packages"

    folder = cache_folder.ensure_built(cache_folder.cache_root() / TIMINGS.replace("==", "-"), install, log_progress)
    if str(folder) not in sys.path:
        sys.path.append(str(folder))
    return folder
