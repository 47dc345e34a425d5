"""Selects audited requests by time and tenant."""

import re
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from paceline.common.types.errors import InvalidRequest

_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


def parse_since(since: str | None, option: str = "--since") -> float:
    """Parse a --since value to Unix time. Raises InvalidRequest."""
    if not since:
        return 0.0
    if ago := re.fullmatch(r"(\d{1,9})([smhd])", since):
        return time.time() - int(ago[1]) * _UNITS_S[ago[2]]
    try:
        time_s = datetime.fromisoformat(since)
    except ValueError:
        raise InvalidRequest(option, expected="30m, 2h, 7d, or a time such as 2026-12-24T18:00", got=since) from None
    return time_s.replace(tzinfo=time_s.tzinfo or UTC).timestamp()


def request_filter(since_s: float, tenant: str | None) -> Callable[[dict[str, Any]], bool]:
    return lambda request: request["time"] >= since_s and tenant in {None, request["tenant"]}
