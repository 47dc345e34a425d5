"""The depth of reads and the estimate of their time follow a simulated store."""

import random
from collections import Counter
from collections.abc import Callable

import pytest
from paceline.cache.prefixes.read_speed import BATCH_S, MAX_BATCH_BYTES, MAX_DEPTH, ReadSpeed

RECORD_BYTES = 1 << 20


def contended(num_reads: int) -> float:
    """Bytes per second of a server on the reader's own cores."""
    return 3.4e9 / num_reads**0.5


def indifferent(num_reads: int) -> float:
    return 2e9


def scaling(limit: int) -> Callable[[int], float]:
    """A store that serves up to ``limit`` reads at their full speed, like a sharded Redis or an NVMe disk."""
    return lambda num_reads: 3e8 * min(num_reads, limit)


class Reader:
    """Keeps as many reads in flight as it is told to. They share the store's rate equally."""

    def __init__(self, seed: int = 0) -> None:
        self.speed = ReadSpeed()
        self._rng = random.Random(seed)
        self._now = 0.0
        self._reads: list[tuple[float, float, int]] = []  # the remaining work, the mark and the size

    def run(self, rate: Callable[[int], float], seconds: float) -> tuple[int, float]:
        """Return the depth that took the most time, and the mean rate."""
        time_at: Counter[int] = Counter()
        total_bytes = 0
        while time_at.total() < seconds:
            while len(self._reads) < self.speed.depth.value:
                size = max(1, self.speed.batch_bytes // RECORD_BYTES) * RECORD_BYTES
                self._reads.append((size * self._rng.uniform(0.9, 1.1), self.speed.start_read(self._now), size))
            (work, mark, size), *others = sorted(self._reads)
            elapsed_s = work * len(self._reads) / rate(len(self._reads))
            time_at[len(self._reads)] += elapsed_s
            self._now += elapsed_s
            self._reads = [(left - work, *rest) for left, *rest in others]
            self.speed.end_read(mark, self._now, size)
            total_bytes += size
        return time_at.most_common(1)[0][0], total_bytes / time_at.total()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("rate", "depths"),
    [(contended, {1}), (indifferent, {1}), (scaling(2), {2, 4}), (scaling(8), {8, 16}), (scaling(64), {MAX_DEPTH})],
    ids=["contended", "indifferent", "two", "eight", "unlimited"],
)
def test_the_depth_settles_where_the_store_is_fastest(rate, depths, seed):
    reader = Reader(seed)
    reader.run(rate, 1.0)
    depth, mean_rate = reader.run(rate, 4.0)
    assert depth in depths
    assert mean_rate > 0.95 * rate(min(depths)), "the trials cost little"
    assert reader.speed.seconds(mean_rate) == pytest.approx(1.0, rel=0.1)


def test_the_depth_follows_a_store_that_changes():
    reader = Reader()
    for rate, depths in ((contended, {1}), (scaling(8), {8, 16}), (contended, {1})):
        reader.run(rate, 6.0)
        assert reader.run(rate, 1.0)[0] in depths


@pytest.mark.parametrize(("rate", "expected"), [(1e9, BATCH_S * 1e9), (1e12, MAX_BATCH_BYTES)])
def test_a_batch_takes_a_few_milliseconds_up_to_a_limit(rate, expected):
    speed = ReadSpeed()
    assert speed.batch_bytes == 0, "an unknown store gets one record"
    speed.record_probe(RECORD_BYTES, RECORD_BYTES / rate)
    assert speed.batch_bytes == pytest.approx(expected)


def record_read(speed: ReadSpeed, num_bytes: int, seconds: float) -> None:
    speed.end_read(speed.start_read(0.0), seconds, num_bytes)


def test_one_late_batch_does_not_mark_a_store_slow():
    speed = ReadSpeed()
    record_read(speed, 100, 1.0)
    record_read(speed, 100, 2.0)
    assert speed.seconds(100) < 2.0
    record_read(speed, 100, 0.7)
    assert speed.seconds(100) == pytest.approx(0.7), "a much faster sample is adopted in full"


def test_one_short_delay_barely_moves_an_estimate_and_a_lasting_one_does():
    speed = ReadSpeed()
    record_read(speed, 10**6, 0.001)
    record_read(speed, 10**6, 0.03)
    assert speed.seconds(1e6) < 0.003
    for _ in range(40):
        record_read(speed, 10**6, 0.03)
    assert speed.seconds(1e6) > 0.025


def test_a_miss_says_nothing_about_the_speed():
    speed = ReadSpeed()
    record_read(speed, 0, 1.0)
    assert (speed.is_measured, speed.num_in_flight) == (False, 0)
