"""The profile that `paceline simulate --measure` fits to timed rounds."""

from itertools import product

import pytest
from paceline.autoscaler.capacity_simulator.profiling import CONCURRENCY_LEVELS, RoundTiming, fit_profile
from paceline.autoscaler.planning.settings import PerfModel

CURVE = ((1, 0.0303), (2, 0.0306), (128, 0.0684))  # 30 ms, and 0.3 ms per token


def timings(draft_wait_ms):
    for sessions, k in product(CONCURRENCY_LEVELS, (1, 4)):
        wait_ms = draft_wait_ms(sessions, k)
        step_ms = 30 + 0.3 * sessions * (1 + k)
        yield RoundTiming(sessions, k, wait_ms + step_ms + 2 + 0.2 * sessions, wait_ms)


def serial_wait_ms(sessions, k):
    return 4 + 2 * k + 0.1 * k * sessions


def test_serial_rounds_give_back_their_costs():
    curve_while_busy = tuple((tokens, 2 * seconds) for tokens, seconds in CURVE)
    profile = fit_profile(list(timings(serial_wait_ms)), curve_while_busy, [0, 1, 3, 4], k=4)
    assert profile.step_ms == ((1, 30.3), (2, 30.6), (128, 68.4))
    assert (profile.draft_ms, profile.draft_position_ms, profile.draft_token_ms) == (4, 2, 0.1)
    assert (profile.network_ms, profile.session_ms) == (2, 0.2)
    assert profile.acceptance == (0.75, 0.667, 1, 0.5)


@pytest.mark.parametrize("hidden_wait_ms", [0, 0.4])
def test_short_drafts_made_ahead_do_not_make_long_ones_look_free(hidden_wait_ms):
    runs = list(timings(lambda sessions, k: hidden_wait_ms if k == 1 else serial_wait_ms(sessions, k)))
    model = PerfModel(fit_profile(runs, CURVE, [4], k=4))
    for sessions in CONCURRENCY_LEVELS:
        assert 1e3 * model.draft_s(4, sessions) == pytest.approx(serial_wait_ms(sessions, 4), rel=0.2)
