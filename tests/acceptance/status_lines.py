"""Progress lines for asynchronous work that has no items to count with ``bench.lib.progress``."""

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from bench.lib.progress import LINE_INTERVAL_S


@contextmanager
def status_lines(describe: Callable[[], str]) -> Iterator[None]:
    """Print ``describe()`` to standard error every ``LINE_INTERVAL_S`` while the block runs. Needs an event loop."""

    async def repeat() -> None:
        while True:
            await asyncio.sleep(LINE_INTERVAL_S)
            print(describe(), file=sys.stderr, flush=True)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()
