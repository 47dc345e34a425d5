"""When a router writes its streams, in virtual time."""

from collections import Counter
from functools import partial

import pytest
from paceline.router.pacer import StreamPacer

MAX_HOLD_S = 0.03
WARM_UP_STEPS = 80


class Streams:
    """Streams that get a round in every step. It is also the pacer's event loop, and that loop's one timer."""

    def __init__(self, max_hold_s=MAX_HOLD_S):
        self.now = 0.0
        self.timer = None
        self.held_since = {}
        self.writes = []  # the time, and for how long the oldest round was held
        self.pacer = StreamPacer(max_hold_s, self)

    def time(self):
        return self.now

    def call_at(self, when, callback, *arguments):
        assert self.timer is None
        self.timer = when, partial(callback, *arguments)
        return self

    def cancel(self):
        self.timer = None

    def wait(self, seconds):
        end = self.now + seconds
        while self.timer and self.timer[0] <= end:
            self.now, fire = self.timer
            self.timer = None
            fire()
        self.now = end

    def write(self, stream):
        self.writes.append((self.now, self.now - self.held_since.pop(stream)))

    def run(self, num_streams, step_s, num_steps):
        self.writes = []
        for _ in range(num_steps):
            self.wait(step_s)
            for stream in sorted(set(range(num_streams)) - self.held_since.keys()):
                self.held_since[stream] = self.now
                self.pacer.hold(partial(self.write, stream))
            self.pacer.step_ended(num_streams)

    @property
    def longest_hold_s(self):
        return max(held_s for _, held_s in self.writes)


@pytest.mark.parametrize(
    ("num_streams", "step_s", "max_hold_s"),
    [(1, 0.008, MAX_HOLD_S), (64, 0.04, MAX_HOLD_S), (64, 0.008, 0.0)],
    ids=["idle", "steps too slow to gather", "switched off"],
)
def test_nothing_is_held_without_a_gain(num_streams, step_s, max_hold_s):
    streams = Streams(max_hold_s)
    streams.run(num_streams, step_s, 100)
    assert len(streams.writes) == 100 * num_streams
    assert streams.longest_hold_s == 0


@pytest.mark.parametrize("num_streams", [16, 64])
def test_a_busy_router_writes_an_equal_share_of_its_streams_in_each_step(num_streams):
    streams = Streams()
    streams.run(num_streams, 0.008, WARM_UP_STEPS)
    streams.run(num_streams, 0.008, 20)
    assert list(Counter(at for at, _ in streams.writes).values()) == [num_streams // 4] * 20
    assert streams.longest_hold_s == pytest.approx(0.024)


def test_held_rounds_are_written_in_time_if_the_steps_stop():
    streams = Streams()
    streams.run(64, 0.008, WARM_UP_STEPS)
    streams.wait(1.0)
    assert not streams.held_since
    assert streams.longest_hold_s == pytest.approx(MAX_HOLD_S)


def test_holding_ends_with_the_load():
    streams = Streams()
    streams.run(64, 0.008, WARM_UP_STEPS)
    streams.run(1, 0.008, 30)
    streams.run(1, 0.008, 10)
    assert streams.longest_hold_s == 0


def test_a_router_that_its_own_writes_slow_down_begins_to_gather():
    streams = Streams()
    streams.run(256, 0.04, 10)
    assert sum(at == streams.now for at, _ in streams.writes) <= 64
    assert streams.longest_hold_s == pytest.approx(MAX_HOLD_S)
