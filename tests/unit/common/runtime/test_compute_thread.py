"""The thread in which an engine runs, seen from the event loop."""

import asyncio
import sys
import threading
from functools import partial
from pathlib import Path

import pytest
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.types.errors import Unavailable


@pytest.fixture
def thread() -> ComputeThread:
    return ComputeThread("engine")


async def test_work_is_done_in_order_in_one_thread_that_is_not_the_loops(thread: ComputeThread) -> None:
    seen: list[tuple[int, int]] = []

    def work(number: int) -> int:
        seen.append((number, threading.get_ident()))
        return number

    results = await asyncio.gather(*(thread.run(partial(work, number)) for number in range(20)))
    assert results == list(range(20))
    assert [number for number, _ in seen] == results
    assert len({ident for _, ident in seen}) == 1
    assert seen[0][1] != threading.get_ident()


async def test_exceptions_propagate_to_the_caller(thread: ComputeThread) -> None:
    def broken() -> None:
        raise FloatingPointError("NaN")

    with pytest.raises(FloatingPointError, match="NaN"):
        await thread.run(broken)
    assert await thread.run(lambda: "still there") == "still there"


async def test_a_panic_is_an_error_like_others(thread: ComputeThread) -> None:
    class PanicException(BaseException):
        """The BaseException that Rust extensions raise when they panic."""

    def panicking() -> None:
        raise PanicException("index out of bounds")

    with pytest.raises(RuntimeError, match="index out of bounds"):
        await thread.run(panicking)


async def test_timed_out_work_is_abandoned_and_finishes_in_the_background(thread: ComputeThread) -> None:
    release, ended = threading.Event(), threading.Event()

    def slow() -> None:
        release.wait()
        ended.set()

    with pytest.raises(TimeoutError, match=r"not done within 0\.01 s"):
        await thread.run(slow, limit_s=0.01)
    following = asyncio.create_task(thread.run(ended.is_set))
    release.set()
    assert await following


async def test_result_of_cancelled_work_is_dropped(thread: ComputeThread) -> None:
    release = threading.Event()
    asker = asyncio.create_task(thread.run(release.wait))
    await asyncio.sleep(0)
    asker.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asker
    release.set()
    assert await thread.run(lambda: 7) == 7


async def test_a_closed_thread_takes_no_work(thread: ComputeThread) -> None:
    thread.close()
    with pytest.raises(Unavailable, match="about to end"):
        await thread.run(int)


def test_closed_loop_is_not_notified(thread: ComputeThread) -> None:
    release = threading.Event()

    async def ask() -> None:
        with pytest.raises(TimeoutError):
            await thread.run(release.wait, limit_s=0.01)

    asyncio.run(ask())
    release.set()
    assert asyncio.run(thread.run(lambda: 7)) == 7  # the thread is none the worse for it


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
async def test_os_thread_name_is_set_and_inherited(thread: ComputeThread) -> None:
    def name() -> str:
        return Path(f"/proc/self/task/{threading.get_native_id()}/comm").read_text().strip()

    assert await thread.run(name) == "engine"
