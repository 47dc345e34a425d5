"""Repeated log messages are rate-limited."""

import logging

import pytest
from paceline.common.runtime.rate_limited_log import MAX_PAUSE_S, PAUSE_S, ErrorRateLimitFilter, RateLimitedLogger

LOG = logging.getLogger("paceline.test")
DAY_S = 86_400


def test_repeated_message_backs_off(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    complain = RateLimitedLogger(LOG, lambda: now)
    for second in range(DAY_S):
        now = float(second)
        complain("worker %s is away", "ab"[second % 2])
    messages = [record.getMessage() for record in caplog.records]
    assert messages[:2] == ["worker a is away", f"worker a is away (and {PAUSE_S - 1:.0f} more like it)"]
    assert len(messages) < 10 + DAY_S / MAX_PAUSE_S


def test_new_or_long_quiet_message_is_logged_immediately(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    now = 0.0
    complain = RateLimitedLogger(LOG, lambda: now, level=logging.INFO)
    for kind in ("away", "lost", "away"):
        complain(kind)
    now = 2 * MAX_PAUSE_S
    complain("lost")
    now += PAUSE_S
    complain("lost")
    assert [record.getMessage() for record in caplog.records] == ["away", "lost", "lost", "lost"]


def broken(text: str) -> None:
    """Log an internal error."""
    try:
        raise ValueError(text)
    except ValueError:
        LOG.exception("a bug: %s", text)


def test_repeated_error_is_rate_limited(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    throttle = ErrorRateLimitFilter(lambda: now)
    caplog.handler.addFilter(throttle)
    for second in (0.0, 1.0, 2.0, PAUSE_S):
        now = second
        for text in ("one", "another"):
            broken(text)
        LOG.error("a bug: %s", "elsewhere")
        LOG.warning("no bug")
    caplog.handler.removeFilter(throttle)
    assert [message for message in caplog.messages if message != "no bug"] == [
        "a bug: one",
        "a bug: elsewhere",
        "a bug: one (and 5 more like it)",
        "a bug: elsewhere (and 2 more like it)",
    ]
    assert caplog.messages.count("no bug") == 4
