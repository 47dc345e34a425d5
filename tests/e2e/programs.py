"""Helpers that run the ``paceline`` command in subprocesses."""

import asyncio
import contextlib
import os
import re
import signal
import sys
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.support.waiting import PATIENCE_S, bounded, until

PACELINE = str(Path(sys.executable).with_name("paceline"))
MARKER_VARIABLE = "PACELINE_TEST_CLUSTER"
"""An environment variable that identifies a cluster's processes, even after they have been reparented."""
_READY = re.compile(r"paceline ready http=(\S+) grpc=(\S+) logs=(\S+)\n")


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The exit code and output of a command."""

    code: int
    out: str
    err: str


async def paceline(*arguments: str, stdin: str = "", **environment: str) -> CommandResult:
    """Run a command to completion."""
    process = await asyncio.create_subprocess_exec(
        PACELINE,
        *arguments,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env={**os.environ, **environment},
    )
    try:
        out, err = await bounded(process.communicate(stdin.encode()))
    except TimeoutError:
        process.kill()
        out, err = await process.communicate()
        raise AssertionError(f"{arguments}: not done after {PATIENCE_S:g} s; {out!r} {err[-2000:]!r}") from None
    assert process.returncode is not None
    return CommandResult(process.returncode, out.decode(), err.decode())


@dataclass(frozen=True, slots=True)
class UpProcess:
    """A running ``paceline up``."""

    process: asyncio.subprocess.Process
    stderr_path: Path
    marker: str
    http: str
    grpc: str
    logs: Path

    def send_signal(self, signum: signal.Signals) -> None:
        """Signal only ``paceline up``. Its children are in their own process sessions."""
        self.process.send_signal(signum)

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        await until(lambda: self.process.returncode is not None, "paceline up to end", self.stderr_tail)
        assert self.process.returncode is not None
        return self.process.returncode

    def stderr_tail(self) -> str:
        """Return the end of standard error, for failure messages."""
        return _tail(self.stderr_path)

    def descendants(self) -> set[psutil.Process]:
        """Return all live descendants, including detached ones."""
        processes = set(marked_processes(self.marker))
        with contextlib.suppress(psutil.NoSuchProcess):
            processes |= set(psutil.Process(self.process.pid).children(recursive=True))
        return {process for process in processes if process.pid != self.process.pid}


@asynccontextmanager
async def up(stderr_path: Path, *arguments: str) -> AsyncIterator[UpProcess]:
    """Start ``paceline up`` on free ports and wait until it is ready. Kill all of its processes on exit."""
    marker = uuid.uuid4().hex
    cache_options = (
        () if "--cache" in arguments else ("--set", f"cache.folder={stderr_path}.prefixes")
    )  # spare the user's cache
    with stderr_path.open("wb") as file:
        process = await asyncio.create_subprocess_exec(
            PACELINE,
            *("up", "--http-port", "0", "--grpc-port", "0", *cache_options, *arguments),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=file,
            env={**os.environ, MARKER_VARIABLE: marker},
        )
    try:
        http, grpc, logs = await _wait_ready(process, stderr_path)
        yield UpProcess(process, stderr_path, marker, http, grpc, Path(logs))
    finally:
        for child in marked_processes(marker):
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        await process.wait()


async def _wait_ready(process: asyncio.subprocess.Process, stderr_path: Path) -> tuple[str, str, str]:
    assert process.stdout is not None
    try:
        line = (await bounded(process.stdout.readline())).decode()
    except TimeoutError:
        line = f"nothing within {PATIENCE_S:g} s"
    match = _READY.fullmatch(line)
    assert match, f"paceline up: expected its ready line, got {line!r}\n{_tail(stderr_path)}"
    return match[1], match[2], match[3]


def _tail(log: Path) -> str:
    return log.read_text(errors="replace")[-4000:]


def marked_processes(marker: str) -> list[psutil.Process]:
    """Return the live processes that have this marker in their environment."""
    processes = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if process.environ().get(MARKER_VARIABLE) == marker and process.status() != psutil.STATUS_ZOMBIE:
                processes.append(process)
    return processes
