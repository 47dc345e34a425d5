"""No error in the cache tiers fails a request or a step: blocks that do not arrive are computed."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from paceline.common.runtime.rate_limited_log import RateLimitedLogger

_warn = RateLimitedLogger(logging.getLogger(__name__))


@contextmanager
def losing_only_hits() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001  # logged
        _warn("failed to move KV blocks: %r", error, cause=error)
