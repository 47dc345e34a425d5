"""A scratch folder and its processes end with their owner, or else when the next one starts."""

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

import psutil
import pytest
from paceline.common.runtime.programs.scratch import Scratch

from tests.support.waiting import FOREVER_S, until_blocking, until_exited

# The group's leader ends when the owner does, unless it is frozen. Its other member never would.
OWNER = f"""
import subprocess, time
from paceline.common.runtime.programs.scratch import Scratch
scratch = Scratch()
group = subprocess.Popen("sleep {FOREVER_S} & cat", shell=True, stdin=subprocess.PIPE, start_new_session=True)
scratch.adopt_group(group.pid)
print(scratch.folder, group.pid, flush=True)
time.sleep({FOREVER_S})
"""


@contextmanager
def owner():
    with subprocess.Popen([sys.executable, "-c", OWNER], stdout=subprocess.PIPE, text=True) as process:
        try:
            folder, leader_pid = process.stdout.readline().split()
            leader = psutil.Process(int(leader_pid))
            until_blocking(leader.children, "the group to start")
            yield process, Path(folder), [leader.pid, *(member.pid for member in leader.children())]
        finally:
            process.kill()


def test_a_frozen_group_and_its_files_do_not_outlive_a_killed_owner():
    with owner() as (process, folder, pids):
        (folder / "vllm_dist_0").touch()
        os.killpg(pids[0], signal.SIGSTOP)
        process.kill()
        until_exited(pids)
        until_blocking(lambda: not folder.exists(), "the folder to be removed")


@pytest.mark.parametrize("is_ours", [True, False])
def test_only_abandoned_folders_are_removed(is_ours):
    with (
        closing(Scratch()) as in_use,
        tempfile.TemporaryDirectory(prefix="pl-", dir=Path(in_use.folder).parent) as left,
    ):
        if is_ours:  # as a killed container leaves it
            for path in Path(in_use.folder).iterdir():
                path.copy_into(left)
        Scratch().close()
        assert (Path(in_use.folder).exists(), Path(left).exists()) == (True, not is_ours)
