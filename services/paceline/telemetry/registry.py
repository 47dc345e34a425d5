"""Metric storage that several processes can share.

Each process maps one file of float64 values and updates it without locks or system calls. Any process can report the
totals of all that share the folder, including killed ones: a new process continues in the file of one that has exited.

    0.numbers   the values; locked while the owning process is alive
    0.series    one line per series, in storage order: ["name", ["label value", …]]

Recording never raises. While the files are missing or their disk is full, only the other processes' totals lack
this one's.

prometheus-client only formats these values (see ``exposition``). Its own metric objects are too slow for the per-round
path: the four histogram updates of a three-token round take 1.5 µs here, 4.8 µs with the library, and 13 µs in the
multiprocess mode that router replicas would need (0.26, labels already bound). That mode also cannot remove the series
of a worker that has left, so they would grow without bound.
"""

import fcntl
import json
import logging
import mmap
import os
import weakref
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from paceline.common.runtime.machine.folders import restore_private_folder
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.telemetry.metrics import METRICS, Kind, Metric

log = logging.getLogger(__name__)

MAX_VALUES = 1 << 16  # per process: 512 KiB
MAX_PROCESSES = 256  # that share a folder at one time
_VALUE_BYTES = 8

SeriesKey = tuple[str, tuple[str, ...]]  # metric name and label values
Totals = Mapping[SeriesKey, Sequence[float]]


class Scalar:
    __slots__ = ("_last_total", "_values")

    def __init__(self, values: memoryview[float]) -> None:
        self._values = values
        self._last_total = 0.0

    def inc(self, amount: float = 1.0) -> None:
        self._values[0] += amount

    def set(self, value: float) -> None:
        self._values[0] = value

    def advance_to(self, total: float) -> None:
        """Mirror a total that is kept elsewhere by adding its growth since the last call on this object.

        Unlike ``set``, this preserves what an earlier process counted in the same file.
        """
        self._values[0] += total - self._last_total
        self._last_total = total


class Histogram:
    """One series of a histogram: a non-cumulative count per bucket, followed by the sum."""

    __slots__ = ("_buckets", "_values")

    def __init__(self, values: memoryview[float], buckets: Sequence[float]) -> None:
        self._values = values
        self._buckets = buckets

    def observe(self, value: float, count: int = 1) -> None:
        values = self._values
        values[bisect_left(self._buckets, value)] += count
        values[-1] += value * count


class MetricRegistry:
    """The series of one process. Not thread-safe.

    Args:
        folder: Shared with the processes whose metrics are merged. Without it, values stay in private memory.
        max_values: Capacity. Series that do not fit are logged and not recorded.
    """

    def __init__(self, folder: Path | None = None, *, max_values: int = MAX_VALUES) -> None:
        self._max_values = max_values
        self._num_values = 0
        self._slices: dict[SeriesKey, slice] = {}
        self._retired: set[SeriesKey] = set()
        self._index: Path | None = None  # this process's .series file
        self._is_index_stale = False
        self._descriptor_path = ""  # leads to its .numbers file even after that is deleted
        self._warn = RateLimitedLogger(log)
        try:
            self._values = _private_values(max_values) if folder is None else self._claim_file(folder)
        except OSError as error:
            self._warn("this process's metrics are not shared with the other replicas: %s", error)
            self._values = _private_values(max_values)

    def restore_files(self) -> None:
        """Recreate this process's metric files if they are missing or incomplete. Call this periodically."""
        if self._index is None:
            return
        numbers = self._index.with_suffix(".numbers")
        try:
            if not os.path.lexists(numbers):
                restore_private_folder(numbers.parent.parent)
                restore_private_folder(numbers.parent)
                numbers.symlink_to(self._descriptor_path)
            if self._is_index_stale or not self._index.exists():
                temporary = self._index.with_suffix(".new")  # other processes may be reading the index
                temporary.write_text("".join(json.dumps(key) + "\n" for key in self._slices), encoding="utf-8")
                temporary.replace(self._index)
                self._is_index_stale = False
        except OSError as error:
            self._warn("the other replicas cannot read all of this process's metrics: %s", error)

    def scalar(self, metric: Metric, *labels: str) -> Scalar:
        """Return a series of a counter or a gauge. A new series starts at 0."""
        assert metric.kind is not Kind.HISTOGRAM, metric.name
        return Scalar(self._storage(metric, labels))

    def histogram(self, metric: Metric, *labels: str) -> Histogram:
        return Histogram(self._storage(metric, labels), metric.buckets)

    def retire(self, is_obsolete: Callable[[SeriesKey], bool]) -> None:
        """Zero the matching series and let later series of the same metrics reuse their storage."""
        for key in filter(is_obsolete, self._slices):
            self._retired.add(key)
            self._values[self._slices[key]] = _private_values(METRICS[key[0]].num_values)

    def totals(self) -> Totals:
        """Merge the series of all processes. Gauges include only processes that are alive."""
        totals = {key: list(self._values[span]) for key, span in self._slices.items()}
        for key, values in self._read_other_processes():
            merge = max if METRICS[key[0]].merge_by_max else sum
            totals[key] = list(map(merge, zip(totals[key], values, strict=True))) if key in totals else values
        return totals

    def _storage(self, metric: Metric, labels: tuple[str, ...]) -> memoryview[float]:
        assert len(labels) == len(metric.labels), (metric.name, labels)
        key = metric.name, labels
        self._retired.discard(key)
        if key not in self._slices and not self._reuse_retired(key):
            if self._num_values + metric.num_values > self._max_values:
                log.error("metric storage is full; series %s of %s is not recorded", labels, metric.name)
                return _private_values(metric.num_values)
            self._allocate(key)
            self._append_to_index(key)
        return self._values[self._slices[key]]

    def _reuse_retired(self, key: SeriesKey) -> bool:
        """Give ``key`` the storage of a retired series of the same metric. Returns whether there was one."""
        retired = next((other for other in self._retired if other[0] == key[0]), None)
        if retired is None:
            return False
        self._retired.remove(retired)
        self._slices = {key if other == retired else other: span for other, span in self._slices.items()}
        self._rewrite_index()
        return True

    def _allocate(self, key: SeriesKey) -> None:
        start = self._num_values
        self._num_values += METRICS[key[0]].num_values
        self._slices[key] = slice(start, self._num_values)

    def _append_to_index(self, key: SeriesKey) -> None:
        if self._index is None or self._is_index_stale:
            return
        try:
            with self._index.open("r+", encoding="utf-8") as index:  # a new file would lack the earlier lines
                index.seek(0, os.SEEK_END)
                index.write(json.dumps(key) + "\n")
        except OSError:
            self._rewrite_index()

    def _rewrite_index(self) -> None:
        self._is_index_stale = True
        self.restore_files()

    def _claim_file(self, folder: Path) -> memoryview[float]:
        """Lock and map the first free file. Its counters continue and its gauges are reset."""
        folder.mkdir(parents=True, exist_ok=True)
        num_bytes = _VALUE_BYTES * self._max_values
        for number in range(MAX_PROCESSES):
            path = folder / f"{number}.numbers"
            if path.is_symlink():  # see ``restore_files``
                continue
            fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
            if not _try_lock(fd, fcntl.LOCK_EX):
                os.close(fd)
                continue
            weakref.finalize(self, os.close, fd)
            os.ftruncate(fd, num_bytes)
            if hasattr(os, "posix_fallocate"):  # on a full disk, a write to a sparse mapping kills the process
                os.posix_fallocate(fd, 0, num_bytes)
            values = memoryview(mmap.mmap(fd, num_bytes)).cast("d")
            self._descriptor_path = f"/proc/{os.getpid()}/fd/{fd}"
            self._index = folder / f"{number}.series"
            for key in _read_index(self._index):
                self._allocate(key)
                if METRICS[key[0]].kind is Kind.GAUGE:
                    values[self._slices[key].start] = 0.0
            self._rewrite_index()
            return values
        raise RuntimeError(f"{folder}: already used for metrics by {MAX_PROCESSES} processes")

    def _read_other_processes(self) -> Iterator[tuple[SeriesKey, list[float]]]:
        if self._index is None:
            return
        for path in sorted(self._index.parent.glob("*.numbers")):
            if path.stem != self._index.stem:
                with suppress(OSError):  # it was deleted
                    yield from _read_process(path)


def _read_process(path: Path) -> Iterator[tuple[SeriesKey, list[float]]]:
    if not path.is_file():  # the link of a process that has exited
        return
    keys = _read_index(path.with_suffix(".series"))
    with path.open("rb") as file:
        data = file.read(_VALUE_BYTES * sum(METRICS[name].num_values for name, _ in keys))
        is_alive = not _try_lock(file.fileno(), fcntl.LOCK_SH)
    stored = memoryview(data[: len(data) // _VALUE_BYTES * _VALUE_BYTES]).cast("d")
    for key in keys:
        metric = METRICS[key[0]]
        values = list(stored[: metric.num_values])
        stored = stored[metric.num_values :]
        if len(values) == metric.num_values and (is_alive or metric.kind is not Kind.GAUGE):
            yield key, values


def _private_values(count: int) -> memoryview[float]:
    return memoryview(bytearray(_VALUE_BYTES * count)).cast("d")


def _read_index(path: Path) -> list[SeriesKey]:
    """Read a .series file. An unterminated last line is ignored: its process was killed, or is still writing it."""
    lines = path.read_text(encoding="utf-8").split("\n")[:-1] if path.exists() else []
    return [(name, tuple(labels)) for name, labels in map(json.loads, lines)]


def _try_lock(fd: int, mode: int) -> bool:
    try:
        fcntl.flock(fd, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
