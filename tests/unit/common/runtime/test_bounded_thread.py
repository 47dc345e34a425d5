"""A hung call delays neither the event loop nor, beyond their timeout, later calls."""

import asyncio
import itertools
import threading
from functools import partial

import pytest
from paceline.common.runtime.threads.bounded_thread import BoundedThread

from tests.support.waiting import FOREVER_S, PATIENCE_S, until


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


async def test_a_cancellation_is_not_lost_when_the_call_ends_at_the_same_moment():
    """A request whose client had left would otherwise run on, and keep its slot."""
    thread = BoundedThread("test")
    for num_iterations in itertools.count():
        release = threading.Event()
        caller = asyncio.create_task(thread.run(partial(release.wait, PATIENCE_S), FOREVER_S))
        await asyncio.sleep(0)
        release.set()
        thread._executor.submit(int).result(PATIENCE_S)  # blocks the event loop until the result is on its way
        for _ in range(num_iterations):
            await asyncio.sleep(0)
        if not caller.cancel():  # every moment before its end has been tried
            break
        with pytest.raises(asyncio.CancelledError):
            await caller
    assert num_iterations > 1
    thread.close()
