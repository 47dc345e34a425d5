"""When drafting ahead stops, and when it is tried again."""

import pytest
from paceline.speculation.ahead_gain import RETRY_AFTER_S, AheadGain


def after_a_useless_burst():
    gain = AheadGain()
    for _ in range(1000):
        gain.add(0)
    assert not gain.review(32, 0.0)
    return gain


@pytest.mark.parametrize(
    ("batch_size", "now", "retries"), [(17, 1.0, False), (16, 1.0, True), (32, RETRY_AFTER_S, True)]
)
def test_it_is_retried_at_half_the_load_or_after_a_pause(batch_size, now, retries):
    assert after_a_useless_burst().review(batch_size, now) == retries


@pytest.mark.parametrize("accepted", [0, 1])
def test_a_retry_lasts_only_if_it_gains(accepted):
    gain = after_a_useless_burst()
    assert gain.review(1, 1.0)
    for _ in range(100):
        gain.add(accepted)
    assert [gain.review(1, now) for now in (2.0, 3.0)] == [bool(accepted)] * 2


@pytest.mark.parametrize("batch_size", [1, 64])
@pytest.mark.parametrize(("num_steps", "continues"), [(50, True), (400, False)])
def test_a_large_batch_gets_as_many_steps_to_show_a_gain(batch_size, num_steps, continues):
    gain = AheadGain()
    assert gain.review(batch_size, 0.0)
    gain.add(0, num_steps * batch_size)
    assert gain.review(batch_size, 1.0) == continues
