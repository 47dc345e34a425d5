"""Where routers exchange usage counters: a local SQLite file and, if the router has one, `state_redis`.

Each router process writes its own counters, which only grow. Merging by maximum is therefore safe to repeat, in any
order, and any router can restore what a store has lost.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple, Protocol

RETENTION_S = 35 * 86_400  # longer than any period
_COUNTER_NAME = re.compile(r"[ -~]+ [0-9a-f]{12}")
_MAX_COUNT = 2**53  # exact as a Redis score


class Account(NamedTuple):
    """One tenant in one period."""

    tenant: str
    period: str  # such as 2026-12 or 2026-12-26


Counters = Mapping[Account, Mapping[str, int]]  # by name, which is "UNIT ROUTER"


class CounterStore(Protocol):
    name: str

    async def exchange(self, counters: Counters, now: float) -> Counters | None:
        """Merge the counters in, and return all those of their accounts; None if the store is unavailable."""

    async def close(self) -> None: ...


def is_counter(name: object, value: object) -> bool:
    """Whether a router could have written this. Anything else must not spread to the other stores."""
    is_name = isinstance(name, str) and _COUNTER_NAME.fullmatch(name) is not None
    return is_name and isinstance(value, int) and 0 <= value <= _MAX_COUNT
