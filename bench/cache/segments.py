"""Does a cache folder survive its writer, and how long does it take to find everything again?

A process keeps records of 4 MiB in a folder and is killed with SIGKILL in the middle of it. What it wrote is synced and
taken out of the system's memory, so that the next one has to read it from the disk: it finds the records, checks every
byte of those that were said to be kept, and then collects until half of it is left, or 1 GiB.

The bars: no record that was kept is lost or damaged; collected to the budget, and what is left is whole; neither
process ever held more than 300 MB.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
from paceline.cache.segment_folder import MAX_SEGMENT_BYTES, MIN_SEGMENTS, SEGMENTS_PER_FOLDER, SUFFIX

from bench.cache.segments_work import RECORD_BYTES
from bench.lib.arguments import base_parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from bench.serving.start import held

MEMORY_BAR_MB = 300
SPARE = 1.25  # of the budget, beside what is written: nothing has to go before it is collected
LEAST_BUDGET = SEGMENTS_PER_FOLDER * MAX_SEGMENT_BYTES  # so that segments are as large as those of terabytes


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--gib", type=float, default=2.0, help="how much is written (default: %(default)s)")
    options.add_argument("--folder", type=Path, help="on which disk (default: that of the system's temporary files)")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory(dir=arguments.folder) as folder:
        met = measure(Path(folder), max(1, round(arguments.gib * 2**30 / RECORD_BYTES)))
    return 0 if met or not arguments.check else 1


def measure(folder: Path, count: int) -> bool:
    """Write so many records, kill, recover, and say whether the bars are met."""
    size = count * RECORD_BYTES
    budget = max(LEAST_BUDGET, int(size * SPARE))
    less = max(MIN_SEGMENTS * MAX_SEGMENT_BYTES, size // 2)
    with working("write", folder, budget) as writer, progress("records", count) as done:
        start = time.perf_counter()
        for _ in range(count):
            kept = told(writer)
            done()
        seconds = time.perf_counter() - start
        writer_peak = held(writer).peak
        writer.kill()
    segments = sum(path.suffix == SUFFIX for path in folder.iterdir())
    print(f"written, then killed: {count} records, {size / 2**30:.2f} GiB in {segments} segments, "
          f"{rate(size, seconds, kept['cpu'])}")  # fmt: skip
    forget(folder)

    with working("recover", folder, budget, less, count) as reader:
        found, checked, collected = told(reader), told(reader), told(reader)
        reader_peak = held(reader).peak
        assert reader.stdin is not None
        reader.stdin.close()
    left_bytes = sum(file.stat().st_size for file in folder.iterdir())
    print(f"reopened: {found['found']} records found in {found['seconds']:.3f} s, "
          f"{found['seconds'] / size * 1e12:.0f} s per TB")  # fmt: skip
    print(f"verified: {rate(size, checked['seconds'], checked['cpu'])}")
    print(f"collected: {collected['left']} records left after {collected['seconds']:.3f} s, "
          f"{left_bytes / 2**30:.2f} GiB")  # fmt: skip
    return all([
        bar("records lost or damaged, of those kept", count - checked["whole"], 0),
        bar("records left by the collection that are damaged", collected["left"] - collected["whole"], 0),
        bar("size after the collection, of its budget", left_bytes / less, 1),
        bar("peak memory of the writer, MB", writer_peak, MEMORY_BAR_MB),
        bar("peak memory of the reader, MB", reader_peak, MEMORY_BAR_MB),
    ])  # fmt: skip


def rate(size: int, seconds: float, cpu_seconds: float) -> str:
    """In words."""
    return f"{size / seconds / 1e9:.2f} GB/s, {cpu_seconds / size * 1e9:.2f} CPU seconds per GB"


def bar(name: str, value: float, most: float) -> bool:
    """Print a bar, and say whether it is met."""
    met = value <= most
    print(f"bar: {name}, at most {most:g}: {value:.3g} {'met' if met else 'MISSED'}")
    return met


@contextmanager
def working(*arguments: object) -> Iterator[psutil.Popen]:
    """A process of bench/cache/segments_work.py, which is killed if it hasn't ended with the block."""
    command = [sys.executable, "-m", "bench.cache.segments_work", *map(str, arguments)]
    with psutil.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        except BaseException:
            process.kill()
            raise


def told(process: psutil.Popen) -> dict[str, float]:
    """What it says next. Raises RuntimeError if it ended instead."""
    line = process.stdout.readline()
    if not line:
        raise RuntimeError("expected a process that goes on, got one that ended; see above")
    facts: dict[str, float] = json.loads(line)
    return facts


def forget(folder: Path) -> None:
    """Have the system write files out, and keep nothing of them in memory."""
    for path in folder.iterdir():
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


if __name__ == "__main__":
    sys.exit(main())
