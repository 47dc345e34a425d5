"""Circuit breaker state transitions."""

from itertools import pairwise

import pytest
from paceline.common.runtime.rpc.breaker import Breaker, BreakerState


def breaker() -> Breaker:
    return Breaker(probe_timeout_s=0.1, first_pause_s=0.2, max_pause_s=1.0)


def test_silent_peer_opens_the_breaker_until_the_pause_ends() -> None:
    one = breaker()
    assert one.record_timeout(sent_at=1.0, now=1.1)
    assert not one.allows("s", 1.2)
    assert one.allows("s", 1.3)
    assert one.state is BreakerState.HALF_OPEN
    assert not one.allows("other", 1.31)  # one probe at a time
    one.record_success()
    assert one.closed


def test_responsive_peer_is_allowed_three_misses() -> None:
    one = breaker()
    one.record_message(5.0)
    assert [one.record_timeout(sent_at=1.0, now=5.0) for _ in range(3)] == [False, False, True]
    one.record_success()
    one.record_message(6.0)
    assert not one.record_timeout(sent_at=5.5, now=6.0)


def test_failed_probes_double_the_pause_up_to_the_limit() -> None:
    one = breaker()
    one.record_timeout(sent_at=0.0, now=0.1)
    now, probes = 0.1, []
    while now < 8:
        now += 0.01
        if one.allows("s", now):
            probes.append(now)
    gaps = [later - earlier for earlier, later in pairwise(probes)]
    assert all(later > earlier - 0.02 for earlier, later in pairwise(gaps))
    assert gaps[-1] == pytest.approx(1.0 + 0.1, abs=0.05)


def test_abandoned_probe_allows_another() -> None:
    one = breaker()
    one.trip(0.0)
    assert one.allows("s", 0.3)
    one.forget_probe("s")
    assert one.allows("other", 0.31)


def test_late_misses_of_an_open_breaker_change_nothing() -> None:
    one = breaker()
    one.trip(0.0)
    assert not one.record_timeout(sent_at=0.0, now=0.05)
    assert one.opened == 1
