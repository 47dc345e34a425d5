"""An engine that does nothing is told from one that is idle, slow, or waiting for a busy child process."""

import asyncio
import signal
import subprocess
import sys
import threading
from contextlib import closing, contextmanager
from itertools import count

import psutil
import pytest
from paceline.common.runtime.machine.activity import Activity
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.runtime.worker.watchdog import NUM_CHECKS, Watchdog
from paceline.common.types.errors import Unavailable
from paceline.draft.engine_thread import EngineThread

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, until, until_blocking

SPIN, SLEEP = "while True: pass", f"import time; time.sleep({FOREVER_S})"


@contextmanager
def child(code):
    with subprocess.Popen([sys.executable, "-I", "-S", "-c", code]) as process:
        try:
            yield psutil.Process(process.pid)
        finally:
            process.kill()


async def assert_survives(progress):
    """Run a watchdog for twice its timeout."""
    checks = []

    def counted():
        checks.append(None)
        return progress()

    task = asyncio.create_task(Watchdog("the engine", counted, timeout_s=0.02).run())
    await until(lambda: task.done() or len(checks) > 2 * NUM_CHECKS)
    assert task.cancel(), task.exception()


async def test_a_blocked_thread_is_stalled_and_then_fails():
    released = threading.Event()
    with closing(ComputeThread("engine")) as thread:
        thread.start(lambda: released.wait(PATIENCE_S))
        watchdog = Watchdog("the engine", thread.progress, timeout_s=0.02)
        with pytest.raises(Unavailable, match="the engine is frozen or deadlocked"):
            await bounded(watchdog.run())
        assert watchdog.is_stalled
        released.set()


async def test_an_engine_that_is_idle_or_advances_survives():
    with closing(ComputeThread("engine")) as thread:
        await thread.run(lambda: None)
        await until(lambda: thread.progress() is None)
        await assert_survives(thread.progress)
    await assert_survives(count().__next__)


async def test_a_thread_advances_within_one_long_job():
    released = threading.Event()

    def compute():
        while not released.wait(0.001):
            pass

    with closing(ComputeThread("engine")) as thread:
        job = thread.start(compute)
        await until(thread.progress)
        first = thread.progress()
        await until(lambda: thread.progress() > first)
        released.set()
        await job


async def test_an_engine_that_waits_for_a_compiler_survives():
    with child(SPIN):
        await assert_survives(lambda: 0)


async def test_loading_a_learned_drafter_is_not_watched():
    began, released = threading.Event(), threading.Event()
    with closing(EngineThread()) as thread:
        loading = asyncio.create_task(thread.load(lambda: began.set() or released.wait(PATIENCE_S)))
        await until(began.is_set)
        assert thread.progress() is None
        released.set()
        await loading


def test_processes_do_not_work_while_they_sleep_or_one_is_stopped():
    activity = Activity()
    with child(SPIN) as spinning, child(SLEEP) as sleeping:
        until_blocking(lambda: not activity.is_working([sleeping]), "the process to sleep")
        assert activity.is_working([spinning, sleeping])
        sleeping.send_signal(signal.SIGSTOP)
        until_blocking(lambda: sleeping.status() == psutil.STATUS_STOPPED, "the process to stop")
        assert not activity.is_working([spinning, sleeping])
