"""A bounded wait for conditions that have no event to await."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from inspect import isawaitable

TIMEOUT_S = 240.0  # only ends a hang, so it is far longer than a slow machine needs
POLL_INTERVAL_S = 0.02


async def wait_until(condition: Callable[[], bool] | Callable[[], Awaitable[bool]], description: str) -> None:
    """Poll until ``condition`` holds. Raises TimeoutError after ``TIMEOUT_S``."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (await holds if isawaitable(holds := condition()) else holds):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT_S:g} s for {description}")
        await asyncio.sleep(POLL_INTERVAL_S)
