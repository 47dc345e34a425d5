"""The reaper kills processes that carry the router's marker or write to its folder, and no others.

Open files identify the processes whose environment can no longer be read.
"""

import subprocess
import sys
from pathlib import Path

import pytest
from paceline.common.runtime.programs.reaper import MARKER_VARIABLE, kill_processes

from tests.support.waiting import FOREVER_S, PATIENCE_S

pytestmark = pytest.mark.e2e

_HOLD_FILE_SCRIPT = (
    f"import sys, time; file = open(sys.argv[1], sys.argv[2]); print(flush=True); time.sleep({FOREVER_S})"
)


def start_holder(path: Path, mode: str, environment: dict[str, str]) -> subprocess.Popen[bytes]:
    """Start a process that keeps a file open."""
    command = [sys.executable, "-I", "-S", "-c", _HOLD_FILE_SCRIPT, str(path), mode]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment)
    assert process.stdout is not None
    assert process.stdout.readline() == b"\n"
    return process


def test_marked_processes_and_writers_are_killed_but_readers_are_not(tmp_path: Path) -> None:
    folder, other = tmp_path / "home", tmp_path / "home-of-another"
    for path in (folder, other):
        path.mkdir()
        (path / "log").touch()
    marked = start_holder(other / "log", "r", {MARKER_VARIABLE: str(folder)})
    writer = start_holder(folder / "log", "a", {})
    host = start_holder(folder / "log", "a", {MARKER_VARIABLE: str(folder)})
    bystanders = [
        start_holder(folder / "log", "r", {}),
        start_holder(other / "log", "a", {MARKER_VARIABLE: str(other)}),
    ]
    try:
        kill_processes(str(folder), host.pid)
        assert [marked.wait(PATIENCE_S), writer.wait(PATIENCE_S)] == [-9, -9]
        assert [process.poll() for process in (host, *bystanders)] == [None] * 3
    finally:
        for process in (marked, writer, host, *bystanders):
            process.kill()
            process.communicate(timeout=PATIENCE_S)
