"""A router that is slower than its verifier's steps must not fall further and further behind."""

import pytest
from paceline.discovery.read_lag import ReadLag

STEP_S = 0.01


def simulate(read_times_s, clock_offset_s=0.0, network_s=0.0005):
    """Each message takes its time to read, however many steps it has. Return each one's wait and interval."""
    lag, history = ReadLag(), []
    sent_s = free_s = 0.0
    for read_time_s in read_times_s:
        sent_s += max(STEP_S, lag.interval_s)
        read_s = max(free_s, sent_s + network_s)
        free_s = read_s + read_time_s
        lag.observe(sent_s + clock_offset_s, read_s)
        history.append((read_s - sent_s, lag.interval_s))
    return history


@pytest.mark.parametrize(("clock_offset_s", "network_s"), [(0, 0.0005), (-5e5, 0.0005), (5e5, 0.08)])
def test_a_router_that_keeps_up_gets_every_step_at_once(clock_offset_s, network_s):
    assert {interval_s for _, interval_s in simulate([0.002] * 1000, clock_offset_s, network_s)} == {0}


@pytest.mark.parametrize("read_time_s", [0.015, 0.03, 0.06])
def test_a_slow_routers_queue_stays_short_and_gathering_ends_with_the_load(read_time_s):
    history = simulate([read_time_s] * 5000 + [0.002] * 50, clock_offset_s=1234.5)
    assert max(wait_s for wait_s, _ in history) < 5 * read_time_s
    assert history[-1][1] == 0
