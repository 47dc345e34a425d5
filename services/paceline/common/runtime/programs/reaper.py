"""Cleans up after the owner of a ``Scratch`` folder, however it ended.

Ray's agents outlive a killed router by a minute, a frozen vLLM engine outlives its verifier, and both leave files. This
script kills them and removes the folder when its standard input ends, that is, when the owner closes the pipe or dies.
That input lists process groups to end. The folder is its argument. It may import only the standard library.
"""

import os
import shutil
import signal
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

MARKER_VARIABLE = "PACELINE_ROUTER_HOME"  # holds the folder in every process that Ray starts for the host
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)  # a service manager may send these to every process
KILL_TIMEOUT_S = 5.0
GROUP_GRACE_S = 5.0  # for an orderly end, which also removes the shared memory of vLLM's workers
POLL_S = 0.05


def main(folder: str) -> None:
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    host = os.getppid()
    if os.fork():  # detach, so that killing the host's process tree spares the reaper
        os._exit(0)
    os.setsid()
    for leader_pid in map(int, sys.stdin.buffer.read().split()):
        end_group(leader_pid)
    kill_processes(folder, host)
    shutil.rmtree(folder, ignore_errors=True)


def end_group(leader_pid: int) -> None:
    deadline = time.monotonic() + GROUP_GRACE_S
    with suppress(ProcessLookupError, PermissionError):  # the group has ended
        os.killpg(leader_pid, signal.SIGCONT)
        while _is_alive(leader_pid) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        os.killpg(leader_pid, signal.SIGKILL)


def _is_alive(pid: int) -> bool:
    """A zombie is not. Without /proc, nothing is."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2][:1] != b"Z"
    except OSError:
        return False


def kill_processes(folder: str, host: int) -> None:
    """Kill the folder's processes except the host, and any that they start meanwhile, until the timeout."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while (
        pids := [pid for pid in _user_pids(folder) if pid not in {host, os.getpid()}]
    ) and time.monotonic() < deadline:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(POLL_S)


def _user_pids(folder: str) -> Iterator[int]:
    marker = f"{MARKER_VARIABLE}={folder}".encode()
    for process in Path("/proc").glob("[0-9]*"):
        if _has_marker(process, marker) or _writes_to(process, f"{folder}/"):
            yield int(process.name)


def _has_marker(process: Path, marker: bytes) -> bool:
    try:
        return marker in (process / "environ").read_bytes().split(b"\0")  # empty for a zombie
    except OSError:
        return False


def _writes_to(process: Path, folder: str) -> bool:
    """Whether the process has a file in the folder open for writing, as every Ray process has its log.

    The marker is not enough: Ray's agents overwrite their command line with a title, which can reach the environment.
    """
    try:
        links = list((process / "fd").iterdir())
    except OSError:
        return False
    for link in links:
        with suppress(OSError):  # closed meanwhile
            if link.lstat().st_mode & stat.S_IWUSR and os.readlink(link).startswith(folder):
                return True
    return False


if __name__ == "__main__":
    main(sys.argv[1])
