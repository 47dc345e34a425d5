"""The supervisor replaces a child whose event loop has stopped, and does not wait for zombies or stopped children."""

import asyncio
import os
import signal
import subprocess
import sys

import pytest
from paceline.common.runtime.programs.pulse import BUSY_TIMEOUTS, NUM_CHECKS, wait_until_frozen
from paceline.local.child import Child, ChildState, ProcessSpec, Restart

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, running, until
from tests.unit.common.runtime.test_watchdog import SLEEP, SPIN, child

DRAFT_WORKER = ("-m", "paceline.draft", "--set", "port=0")
# Stops a child that leaves an orphan, in a process that inherits the orphan and never reaps it.
WITHOUT_REAPING = f"""
import asyncio, ctypes, pathlib, sys
from paceline.local.child import Child, ProcessSpec
ctypes.CDLL(None).prctl(36, 1)  # PR_SET_CHILD_SUBREAPER
CHILD = '''
import os, time
from paceline.common.runtime.programs.process import announce
ended, alive = os.pipe()
if not os.fork():
    os.close(alive)
    os.read(ended, 1)
    os._exit(0)
announce("draft", "127.0.0.1:0", "i", "m")
time.sleep({FOREVER_S})
'''
async def main():
    child = Child(ProcessSpec("child", ("-c", CHILD)), pathlib.Path(sys.argv[1]), lambda *_: None)
    await child.start()
    await child.stop({FOREVER_S})
asyncio.run(main())
"""


async def test_a_frozen_worker_is_replaced_on_its_port_and_a_stopped_one_can_be_ended(tmp_path):
    details = []
    spec = ProcessSpec("draft", DRAFT_WORKER, restart=Restart(backoff_s=0), frozen_timeout_s=2.0)
    worker = Child(spec, tmp_path / "log", lambda _name, _state, detail: details.append(detail))
    first = await worker.start()
    try:
        os.kill(first.pid, signal.SIGSTOP)
        await until(lambda: worker.restarts and worker.state is ChildState.READY)
        assert "killed because it was frozen for 2 s" in details
        assert (running(first.pid), worker.address) == (False, first.address)
        os.kill(worker.pid, signal.SIGSTOP)
    finally:
        await bounded(worker.stop(FOREVER_S))


@pytest.mark.parametrize(("code", "is_busy"), [(SLEEP, False), (SPIN, True)])
async def test_a_silent_child_that_computes_gets_longer(code, is_busy):
    def take_pulses():
        checks.append(None)
        return len(checks) == 1

    checks = []
    with child(code) as process:
        await until(lambda: is_busy or process.status() == "sleeping")
        await bounded(wait_until_frozen(process.pid, take_pulses, 0.02))
    assert len(checks) - 1 == NUM_CHECKS * (BUSY_TIMEOUTS if is_busy else 1)


async def test_a_child_that_never_sends_pulses_is_left_alone():
    checks = []
    with child(SLEEP) as process:
        watching = asyncio.create_task(wait_until_frozen(process.pid, lambda: bool(checks.append(None)), 0.001))
        await until(lambda: watching.done() or len(checks) > BUSY_TIMEOUTS * NUM_CHECKS)
        assert watching.cancel()


def test_stopping_does_not_wait_for_orphans_that_nothing_reaps(tmp_path):
    subprocess.run([sys.executable, "-c", WITHOUT_REAPING, tmp_path / "log"], check=True, timeout=PATIENCE_S)
