"""A hung call delays neither the event loop nor, beyond their timeout, later calls."""

import asyncio
import threading
from functools import partial

import pytest
from paceline.runtime.threads.bounded_thread import BoundedThread

from tests.waiting import FOREVER_S, PATIENCE_S, until


async def test_a_hung_call_fills_the_backlog_and_abandoned_calls_never_run():
    thread, calls = BoundedThread("test", max_pending=2), []
    entered, release = threading.Event(), threading.Event()
    hung = asyncio.create_task(thread.run(lambda: (entered.set(), release.wait(PATIENCE_S)), FOREVER_S))
    await until(entered.is_set)
    with pytest.raises(TimeoutError):
        await thread.run(partial(calls.append, "abandoned"), 0.01)
    with pytest.raises(TimeoutError, match="too many"):
        await thread.run(partial(calls.append, "refused"), FOREVER_S)
    release.set()
    await hung
    await thread.run(partial(calls.append, "later"), PATIENCE_S)
    assert calls == ["later"]
    thread.close()
