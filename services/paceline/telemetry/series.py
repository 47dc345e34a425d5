"""Numbers that grow while a service works, in memory that other processes can read.

A number is a float in a file that its process maps and adds to, so that counting takes no lock, no call and no copy.
Whoever is asked reads what all processes of a folder have counted, those that were killed included: the next process
goes on in the file of one that has ended.

    0.numbers   float64; whose process lives is locked
    0.series    a line for each series, in the order in which its numbers lie: ["name", ["label value", …]]
"""

from __future__ import annotations

import fcntl
import json
import logging
import mmap
import os
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from paceline.telemetry.metrics import METRICS, Kind, Metric

log = logging.getLogger(__name__)

NUMBERS = 1 << 16  # of a process: 512 KiB, of which only what is used takes memory
MAX_PROCESSES = 256  # that count in a folder at once
_SIZE = 8  # bytes of a number

Key = tuple[str, tuple[str, ...]]  # name and label values
Totals = Mapping[Key, Sequence[float]]


class Number:
    """A counter or a gauge."""

    __slots__ = ("_cells",)

    def __init__(self, cells: memoryview[float]) -> None:
        self._cells = cells

    def add(self, amount: float = 1.0) -> None:
        self._cells[0] += amount

    def set(self, value: float) -> None:
        self._cells[0] = value


class Histogram:
    """Values by size: one number for each bucket, and their sum."""

    __slots__ = ("_bounds", "_cells")

    def __init__(self, cells: memoryview[float], bounds: Sequence[float]) -> None:
        self._cells, self._bounds = cells, bounds

    def observe(self, value: float, times: int = 1) -> None:
        """A value came, so many times."""
        cells = self._cells
        cells[bisect_left(self._bounds, value)] += times
        cells[-1] += value * times


class Follower:
    """A counter of what is counted elsewhere: it is told how far that has come."""

    __slots__ = ("_number", "_seen")

    def __init__(self, number: Number) -> None:
        self._number, self._seen = number, 0.0

    def follow(self, value: float) -> None:
        self._number.add(value - self._seen)
        self._seen = value


class Book:
    """What one process counts, and what all that share its folder have counted. It belongs to one thread.

    Args:
        folder: of all processes; without one this is the only one.
        numbers: room for so many. Series that come when it is full are counted nowhere.
    """

    def __init__(self, folder: Path | None = None, *, numbers: int = NUMBERS) -> None:
        self._folder, self._room = folder, numbers
        self._places: dict[Key, int] = {}
        self._retired: set[Key] = set()
        self._used = 0
        self._number = -1
        if folder is None:
            self._cells = memoryview(bytearray(_SIZE * numbers)).cast("d")
        else:
            folder.mkdir(parents=True, exist_ok=True)
            self._cells = self._claimed(folder)

    def number(self, metric: Metric, *labels: str) -> Number:
        """A series of a counter or a gauge; 0 until it is told otherwise."""
        assert metric.kind is not Kind.HISTOGRAM, metric.name
        return Number(self._place(metric, labels))

    def histogram(self, metric: Metric, *labels: str) -> Histogram:
        """A series of a histogram."""
        return Histogram(self._place(metric, labels), metric.bounds)

    def follower(self, metric: Metric, *labels: str) -> Follower:
        """A series of a counter that is counted elsewhere, from 0 when this process began."""
        return Follower(self.number(metric, *labels))

    def retire(self, over: Callable[[Key], bool]) -> None:
        """Series that nobody counts in any more become 0; later ones of the same metrics get their room."""
        for key in filter(over, self._places):
            self._retired.add(key)
            for cell in range(METRICS[key[0]].numbers):
                self._cells[self._places[key] + cell] = 0.0

    def totals(self) -> Totals:
        """Every series, of all processes together. Gauges are of those that live."""
        own = {key: list(self._cells[place : place + METRICS[key[0]].numbers]) for key, place in self._places.items()}
        for key, numbers in self._others():
            if key not in own:
                own[key] = numbers
            elif METRICS[key[0]].common:
                own[key] = list(map(max, own[key], numbers))
            else:
                own[key] = [mine + theirs for mine, theirs in zip(own[key], numbers, strict=True)]
        return own

    # Places ---------------------------------------------------------------------------------------------------------

    def _place(self, metric: Metric, labels: tuple[str, ...]) -> memoryview[float]:
        assert len(labels) == len(metric.labels), (metric.name, labels)
        key = metric.name, labels
        place = self._places[key] if key in self._places else self._inherited(key)
        self._retired.discard(key)
        if place is None:
            if self._used + metric.numbers > self._room:
                log.error("no room for series %s of %s: it is not counted", labels, metric.name)
                return memoryview(bytearray(_SIZE * metric.numbers)).cast("d")
            place = self._add(key)
            if self._folder is not None:
                with self._names(self._folder, self._number).open("a", encoding="utf-8") as names:
                    names.write(json.dumps(key) + "\n")
        return self._cells[place : place + metric.numbers]

    def _inherited(self, key: Key) -> int | None:
        """The place of a retired series of the same metric, if there is one."""
        old = next((each for each in self._retired if each[0] == key[0]), None)
        if old is None:
            return None
        self._retired.remove(old)
        self._places = {key if each == old else each: place for each, place in self._places.items()}
        if self._folder is not None:
            self._write_names(self._folder)
        return self._places[key]

    def _write_names(self, folder: Path) -> None:
        whole = folder / f"{self._number}.new"  # others read meanwhile
        whole.write_text("".join(json.dumps(key) + "\n" for key in self._places), encoding="utf-8")
        whole.replace(self._names(folder, self._number))

    def _add(self, key: Key) -> int:
        place = self._places[key] = self._used
        self._used += METRICS[key[0]].numbers
        return place

    # Files ----------------------------------------------------------------------------------------------------------

    def _claimed(self, folder: Path) -> memoryview[float]:
        """The numbers of the first file that is nobody's, and go on where they are; gauges begin anew."""
        for number in range(MAX_PROCESSES):
            file = os.open(folder / f"{number}.numbers", os.O_RDWR | os.O_CREAT, 0o600)
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                os.close(file)
                continue
            os.ftruncate(file, _SIZE * self._room)
            cells = memoryview(mmap.mmap(file, _SIZE * self._room)).cast("d")
            os.close(file)  # the mapping keeps a copy of its own, and the lock with it
            self._number = number
            for key in _keys(self._names(folder, number)):
                place = self._add(key)
                if METRICS[key[0]].kind is Kind.GAUGE:
                    cells[place] = 0.0
            self._write_names(folder)
            return cells
        raise RuntimeError(f"{folder}: {MAX_PROCESSES} processes count here already")

    def _others(self) -> Iterator[tuple[Key, list[float]]]:
        """What the other processes have counted."""
        if self._folder is None:
            return
        for path in sorted(self._folder.glob("*.numbers")):
            number = int(path.stem)
            if number == self._number:
                continue
            keys = list(_keys(self._names(self._folder, number)))
            with path.open("rb") as file:
                data = file.read(_SIZE * sum(METRICS[name].numbers for name, _ in keys))
                lives = _locked(file.fileno())
            cells, place = memoryview(data[: len(data) // _SIZE * _SIZE]).cast("d"), 0
            for key in keys:
                metric = METRICS[key[0]]
                numbers = list(cells[place : place + metric.numbers])
                place += metric.numbers
                if len(numbers) == metric.numbers and (lives or metric.kind is not Kind.GAUGE):
                    yield key, numbers

    @staticmethod
    def _names(folder: Path, number: int) -> Path:
        return folder / f"{number}.series"


def _keys(names: Path) -> Iterator[Key]:
    """The series of a file, up to a line that is not whole: its process was killed, or is writing it."""
    if not names.exists():
        return
    for line in names.read_text(encoding="utf-8").splitlines(keepends=True):
        if not line.endswith("\n"):
            return
        name, labels = json.loads(line)
        yield name, tuple(labels)


def _locked(file: int) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False
