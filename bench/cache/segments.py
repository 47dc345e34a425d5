"""Checks that the disk tier survives a crash of its writer, and times the recovery.

A process writes 4 MiB records to a folder and is killed with SIGKILL while writing. The files are synced and dropped
from the page cache, so that a second process has to read them from disk. That process rebuilds the index, verifies
every acknowledged record, and then garbage-collects down to half of the data, but no less than 1 GiB.

Bars:
- No acknowledged record is lost or corrupt.
- Garbage collection meets its budget, and the remaining records are intact.
- Neither process's resident set ever exceeds 300 MB.
"""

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
from paceline.cache.prefixes.segment_folder import MAX_SEGMENT_BYTES, MIN_SEGMENTS, SEGMENTS_PER_FOLDER, SUFFIX

from bench.cache.segments_worker import RECORD_BYTES
from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from bench.lib.resources import process_memory

MAX_MEMORY_MB = 300
BUDGET_HEADROOM = 1.25  # the writer's budget over the data size, so that nothing is evicted while it writes
MIN_BUDGET_BYTES = SEGMENTS_PER_FOLDER * MAX_SEGMENT_BYTES  # makes segments as large as in a folder of terabytes
MIN_GC_BUDGET_BYTES = MIN_SEGMENTS * MAX_SEGMENT_BYTES


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument(
        "--gib",
        type=float,
        default=SampleSize(2.0, quick=1.25),
        help="GiB to write; garbage collection is only tested above 1 (default: %(default)s)",
    )
    options.add_argument("--folder", type=Path, help="a folder on the disk to test (default: the temporary folder)")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory(dir=arguments.folder) as folder:
        met = measure(Path(folder), max(1, round(arguments.gib * 2**30 / RECORD_BYTES)))
    return 0 if met or not arguments.check else 1


def measure(folder: Path, num_records: int) -> bool:
    data_bytes = num_records * RECORD_BYTES
    budget_bytes = max(MIN_BUDGET_BYTES, int(data_bytes * BUDGET_HEADROOM))
    gc_budget_bytes = max(MIN_GC_BUDGET_BYTES, data_bytes // 2)
    with start_worker("write", folder, budget_bytes) as writer:
        started = time.perf_counter()
        for _ in track(range(num_records), "records written"):
            written = read_report(writer)
        write_s = time.perf_counter() - started
        writer_peak_mb = process_memory(writer).peak
        writer.kill()
    num_segments = sum(path.suffix == SUFFIX for path in folder.iterdir())
    print(
        f"written, then killed: {num_records} records, {data_bytes / 2**30:.2f} GiB in {num_segments} segments, "
        f"{format_rate(data_bytes, write_s, written['cpu_s'])}",
        flush=True,
    )
    drop_page_cache(folder)

    with start_worker("recover", folder, budget_bytes, gc_budget_bytes, num_records) as reader:
        scanned = read_report(reader)
        verified = read_report(reader)
        collected = read_report(reader)
        reader_peak_mb = process_memory(reader).peak
        assert reader.stdin is not None
        reader.stdin.close()
    remaining_bytes = sum(file.stat().st_size for file in folder.iterdir())
    print(
        f"reopened: {scanned['found']} records found in {scanned['seconds']:.3f} s, "
        f"{scanned['seconds'] / data_bytes * 1e12:.0f} s per TB"
    )
    print(f"verified: {format_rate(data_bytes, verified['seconds'], verified['cpu_s'])}")
    print(
        f"garbage-collected in {collected['seconds']:.3f} s: {collected['remaining']} records remain, "
        f"{remaining_bytes / 2**30:.2f} GiB"
    )
    met = [
        stats.at_most("acknowledged records lost or corrupt", num_records - verified["intact"], 0),
        stats.at_most("records corrupt after garbage collection", collected["remaining"] - collected["intact"], 0),
        stats.at_most("size after garbage collection / budget", remaining_bytes / gc_budget_bytes, 1),
        stats.at_most("writer's peak memory in MB", writer_peak_mb, MAX_MEMORY_MB),
        stats.at_most("reader's peak memory in MB", reader_peak_mb, MAX_MEMORY_MB),
    ]
    return all(met)


def format_rate(num_bytes: int, seconds: float, cpu_s: float) -> str:
    return f"{num_bytes / seconds / 1e9:.2f} GB/s, {cpu_s / num_bytes * 1e9:.2f} CPU seconds per GB"


@contextmanager
def start_worker(*arguments: object) -> Iterator[psutil.Popen]:
    """Run ``segments_worker`` in a subprocess, which is killed if the block raises."""
    command = [sys.executable, "-m", "bench.cache.segments_worker", *map(str, arguments)]
    with psutil.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        except BaseException:
            process.kill()
            raise


def read_report(worker: psutil.Popen) -> dict[str, float]:
    """Return the worker's next line of JSON. Raises RuntimeError if it has exited."""
    line = worker.stdout.readline()
    if not line:
        raise RuntimeError("the worker process exited early; see its output above")
    report: dict[str, float] = json.loads(line)
    return report


def drop_page_cache(folder: Path) -> None:
    """Sync the folder's files and evict them from the operating system's page cache."""
    for path in track(list(folder.iterdir()), "files synced"):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


if __name__ == "__main__":
    sys.exit(main())
