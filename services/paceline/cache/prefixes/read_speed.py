"""Learns how fast a store delivers, and how many reads in flight make it fastest. No I/O or clock."""

from dataclasses import dataclass

SETTLING_S = 0.5  # a store must change its speed for about this long before its estimate follows
BATCH_S = 0.01  # of one read: long enough to repay its thread, and short enough to overlap with its use
MAX_BATCH_BYTES = 32 << 20
MAX_DEPTH = 16
EPOCH_S = 0.04  # for which a depth is measured, at least
MIN_GAIN = 1.1  # that a greater depth must bring, since it also takes more of the processor
MAX_TRIAL_INTERVAL = 64  # epochs


@dataclass(slots=True)
class Estimate:
    """A duration that follows its samples slowly, unless one shows that it was far too high."""

    value: float | None = None

    def add(self, sample: float, elapsed_s: float) -> None:
        """A sample counts by the time that it took."""
        if self.value is None or 2 * sample < self.value:
            self.value = sample
        else:
            self.value += (sample - self.value) * min(0.5, elapsed_s / SETTLING_S)


class ReadDepth:
    """The number of reads in flight. From time to time it tries twice or half as many, and keeps the better."""

    def __init__(self) -> None:
        self.value = 1
        self._best = 1
        self._best_rate = 0.0
        self._tries_more = True
        self._trial_interval = self._epochs_to_trial = 1
        self._num_reads = self._num_bytes = 0  # in this epoch
        self._seconds = 0.0

    def record(self, num_bytes: int, seconds: float) -> None:
        """Record a read that ran at the full depth. ``seconds`` is its share of the store's time."""
        self._num_reads += 1
        self._num_bytes += num_bytes
        self._seconds += seconds
        if self._seconds >= EPOCH_S and self._num_reads >= 2 * self.value:
            self._end_epoch(self._num_bytes / self._seconds)
            self._num_reads = self._num_bytes = 0
            self._seconds = 0.0

    def _end_epoch(self, rate: float) -> None:
        if self.value == self._best:
            self._best_rate = rate
            self._epochs_to_trial -= 1
        elif rate > self._best_rate * (MIN_GAIN if self._tries_more else 1.0):
            self._best, self._best_rate = self.value, rate
            self._trial_interval = 1
        else:
            self._tries_more = not self._tries_more
            self._trial_interval = self._epochs_to_trial = min(4 * self._trial_interval, MAX_TRIAL_INTERVAL)
        self.value = self._best
        if self._epochs_to_trial <= 0:
            self._tries_more = self._best == 1 or (self._tries_more and self._best < MAX_DEPTH)
            self.value = 2 * self._best if self._tries_more else self._best // 2


class ReadSpeed:
    """Estimates a read's time as a lookup plus a cost per byte. An unmeasured store is assumed to take no time.

    Concurrent reads share the time equally, so the cost per byte is that of the store as a whole.
    """

    def __init__(self) -> None:
        self.depth = ReadDepth()
        self.num_in_flight = 0
        self._lookup_s = Estimate()
        self._byte_s = Estimate()
        self._shared_s = 0.0  # what a read would have been charged if it had always been in flight
        self._updated_at = 0.0

    @property
    def is_measured(self) -> bool:
        return self._byte_s.value is not None

    @property
    def batch_bytes(self) -> int:
        """The size of the next read, which has at least one record."""
        if self._byte_s.value is None:
            return 0
        return int(BATCH_S / max(self._byte_s.value * self.depth.value, BATCH_S / MAX_BATCH_BYTES))

    def seconds(self, num_bytes: float) -> float:
        return (self._lookup_s.value or 0.0) + num_bytes * (self._byte_s.value or 0.0)

    def record_lookup(self, seconds: float) -> None:
        self._lookup_s.add(seconds, seconds)

    def start_read(self, now: float) -> float:
        """Count a read as in flight. Pass the result to ``end_read``, which derives the read's share of the time."""
        self._advance(now)
        self.num_in_flight += 1
        return self._shared_s

    def end_read(self, mark: float, now: float, num_bytes: int) -> None:
        """``num_bytes`` is 0 if the read says nothing about the speed."""
        self._advance(now)
        if num_bytes:
            seconds = self._shared_s - mark
            self._byte_s.add(seconds / num_bytes, seconds)
            if self.num_in_flight == self.depth.value:
                self.depth.record(num_bytes, seconds)
        self.num_in_flight -= 1

    def record_timeout(self, num_bytes: int, seconds: float) -> None:
        """Record an abandoned read, assuming that it would have taken twice as long."""
        self._byte_s.value = 2 * seconds / num_bytes

    def record_probe(self, num_bytes: int, seconds: float) -> None:
        """Replace an estimate that no request has renewed."""
        self._byte_s.value = seconds / num_bytes

    def _advance(self, now: float) -> None:
        if self.num_in_flight:
            self._shared_s += (now - self._updated_at) / self.num_in_flight
        self._updated_at = now
