"""A verifier's memory and start-up time, when it packs the weights and when it maps them from its cache."""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
import time
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

import psutil
from paceline.engine.loader import cache_folder
from paceline.local.cluster import ClusterSpec, LocalWorkers

from bench.lib import stats
from bench.lib.resources import Memory, process_memory
from bench.native_peers.llama_cpp.gguf_files import converted

ALLOWANCE_MB = 600
PEAK_FACTOR = 1.3
_SAMPLE_INTERVAL_S = 0.05


@contextlib.contextmanager
def _empty_home() -> Iterator[Path]:
    """Use a cache folder that has only the compiled kernels."""
    original, before = cache_folder.cache_root(), os.environ.get("PACELINE_HOME", "")
    with tempfile.TemporaryDirectory(dir=original) as folder:
        for kernels in original.glob("kernels-*"):
            (Path(folder) / kernels.name).symlink_to(kernels)
        os.environ["PACELINE_HOME"] = folder
        try:
            yield Path(folder)
        finally:
            os.environ["PACELINE_HOME"] = before


def _descendants_mb() -> float:
    total = 0
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += child.memory_info().rss
    return total / 1e6


async def _start(model: str, weights: str | None) -> tuple[Memory, float]:
    """The peak includes the subprocesses that convert the model and compute its reference logits."""
    peak_mb = 0.0

    async def watch() -> None:
        nonlocal peak_mb
        while True:
            peak_mb = max(peak_mb, _descendants_mb())
            await asyncio.sleep(_SAMPLE_INTERVAL_S)

    watcher = asyncio.create_task(watch())
    started = time.perf_counter()
    try:
        async with LocalWorkers(ClusterSpec(model=model, weights=weights, drafts=0)) as workers:
            seconds = time.perf_counter() - started
            memory = process_memory(psutil.Process(workers.processes["verifier-0"].pid))
    finally:
        watcher.cancel()
    return Memory(memory.resident, max(memory.peak, peak_mb)), seconds


async def measure(arguments: Namespace) -> bool:
    models: dict[str, tuple[str, str | None]] = {"int4": (arguments.model, "int4")}
    if not arguments.quick:
        models |= {"w8a8": (arguments.model, "w8a8"), "bfloat16": (arguments.model, None)}
        models["Q4_K_M"] = converted(arguments.model, "Q4_K_M"), None
    idle, peak = [], []
    for name, (model, weights) in models.items():
        with _empty_home() as home:
            for start in ("first", "second"):
                memory, seconds = await _start(model, weights)
                weights_mb = sum(path.stat().st_size for path in (home / "packed").iterdir()) / 1e6
                print(f"{name}, {weights_mb:.0f} MB of weights, {start} start: {memory}, ready in {seconds:.1f} s")
                idle.append(memory.resident - weights_mb)
                peak.append(memory.peak / (weights_mb + ALLOWANCE_MB))
    met = stats.at_most("idle MB beyond the weights, worst case", max(idle), ALLOWANCE_MB)
    return (
        stats.at_most(f"peak relative to the weights and {ALLOWANCE_MB} MB, worst case", max(peak), PEAK_FACTOR) and met
    )
