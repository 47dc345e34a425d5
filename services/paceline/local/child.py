"""Starts, monitors, restarts and stops one child process, leaving no descendants behind.

The child leads its own session, so a terminal's Ctrl-C reaches only the parent. On Linux the kernel kills it when the
parent dies, even by SIGKILL. Both output streams go to one log file, so no pipe can fill up or break, and the last
output survives a crash.
"""

import asyncio
import contextlib
import itertools
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import BinaryIO

import psutil

from paceline.common.runtime.machine.ports import Reservation, host_of
from paceline.common.runtime.programs.command import EXIT_RETRY
from paceline.common.runtime.programs.process import ReadyLine, parse_address, parse_notice, parse_ready
from paceline.common.runtime.programs.pulse import FROZEN_TIMEOUT_S, wait_until_frozen
from paceline.common.runtime.programs.stop_order import SUPERVISOR_VARIABLE, StopPipe
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.errors import InvalidRequest, StartFailed

POLL_S = 0.05
TAIL_BYTES = 8192
TAIL_LINES = 15
KILL_WAIT_S = 5.0

# Requests SIGKILL on the parent's death, then executes the real child. This replaces preexec_fn, because running Python
# in the fork of a process with threads (gRPC's, torch's) can deadlock.
# A SIGHUP to all processes is left to the parent.
_LAUNCHER = """
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(1, signal.SIGKILL)
signal.signal(signal.SIGHUP, signal.SIG_IGN)
if os.getppid() == int(sys.argv[1]):
    os.execv(sys.executable, [sys.executable, *sys.argv[2:]])
"""


class ChildState(Enum):
    STARTING = "starting"
    READY = "ready"
    RESTARTING = "restarting"
    FAILED = "failed"
    STOPPED = "stopped"


@dataclass(frozen=True, slots=True)
class Restart:
    limit: int = 5  # consecutive restarts; 0 disables them
    backoff_s: float = 0.25  # pause before the first restart; doubles each time
    backoff_max_s: float = 8.0
    healthy_s: float = 30.0  # staying ready this long resets the count

    def pause_s(self, restarts: int) -> float:
        return float(min(self.backoff_s * 2**restarts, self.backoff_max_s))


NEVER = Restart(limit=0)


@dataclass(frozen=True, slots=True)
class ProcessSpec:
    """A child that runs as ``python *arguments`` and prints a ready line."""

    name: str
    arguments: tuple[str, ...]
    ready_timeout_s: float = 300.0
    restart: Restart = NEVER
    stop_stage: int = 0  # stages stop one at a time, in ascending order
    environment: Mapping[str, str] | None = None
    before_launch: Callable[[], None] | None = None  # provides its files; may raise OSError
    frozen_timeout_s: float = FROZEN_TIMEOUT_S  # it is killed once its event loop has not run for this long

    def command(self, ready: ReadyLine | None) -> list[str]:
        """Build the command line. A restarted child reuses its ports, because other processes know them."""
        same_ports = [part for port in ready.ports for part in ("--set", port)] + ["--ports-held"] if ready else []
        launcher = ("-I", "-S", "-c", _LAUNCHER, str(os.getpid())) if sys.platform == "linux" else ()
        return [sys.executable, *launcher, *self.arguments, "--parent-pid", str(os.getpid()), *same_ports]


Observer = Callable[[str, ChildState, str], None]
"""Called with a child's name, its new state and an optional detail. While starting, that is a warning or a note."""


class Child:
    """One child process across all its restarts."""

    def __init__(self, spec: ProcessSpec, log: Path, observe: Observer) -> None:
        self.spec = spec
        self.log = log
        self.state = ChildState.STARTING
        self.address = ""  # empty until the child has bound its port
        self.ready: ReadyLine | None = None
        self.restarts = 0
        self.detail = ""  # of the last change of state
        self._observe = observe
        self._process: asyncio.subprocess.Process | None = None
        self._watcher: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._stop_pipe = StopPipe()
        self._reservations: list[Reservation] = []  # hold its ports during a restart

    @property
    def pid(self) -> int | None:
        """The process id, or None unless the child is running."""
        return self._process.pid if self._process is not None and self._process.returncode is None else None

    async def start(self) -> ReadyLine:
        """Start the child and wait for its ready line, retrying if it exits with EXIT_RETRY. Raises StartFailed."""
        attempt = self._launch()
        for num_restarts in itertools.count():
            try:
                ready = await attempt
                break
            except StartFailed as error:
                if error.returncode != EXIT_RETRY or num_restarts >= self.spec.restart.limit:
                    self._set_state(ChildState.FAILED, error.reason)
                    raise
                attempt = self._relaunch(num_restarts, error.last_line)
        self._watcher = asyncio.create_task(self._watch(), name=f"watch {self.spec.name}")
        return ready

    async def wait_for_address(self) -> str:
        """Wait until the child has bound its port. Run this concurrently with ``start``, which reports failures."""
        while not self.address and self.ready is None:  # a learner has no port
            await self._wait_for_change()
        return self.address

    async def kill(self, signum: signal.Signals = signal.SIGKILL) -> None:
        """Signal a ready child and wait for it to exit. It is restarted if its policy allows."""
        process = self._process
        if process is None or process.returncode is not None:
            return
        await self._terminate(process, signum, KILL_WAIT_S)
        while self.state is ChildState.READY and self._process is process:
            await self._wait_for_change()

    def prepare_to_stop(self) -> None:
        """End restarts, and tell the child to keep serving until ``stop``, whoever else signals it."""
        if self._watcher is not None:
            self._watcher.cancel()
        self._stop_pipe.hold()

    async def stop(self, grace_s: float) -> None:
        """Send SIGTERM, then SIGKILL after ``grace_s``. The child's descendants are killed too."""
        await self._end(grace_s)
        self._stop_pipe.close()
        for reservation in self._reservations:
            reservation.close()
        if self.state is not ChildState.FAILED:
            self._set_state(ChildState.STOPPED)

    async def replace(self, spec: ProcessSpec, grace_s: float) -> None:
        """Stop the child, and start ``spec`` on its ports, whatever its restart policy. Raises StartFailed."""
        await self._end(grace_s)
        self.spec = spec
        self._set_state(ChildState.RESTARTING, "new settings")
        await self.start()

    def kill_now(self) -> None:
        """Send SIGKILL without waiting, for use when the parent is exiting."""
        if self._watcher is not None:
            self._watcher.cancel()
        if self.pid is not None:
            descendants = _descendants(self.pid)
            _kill_group(self.pid)
            _kill(descendants)

    async def _end(self, grace_s: float) -> None:
        await cancel_and_wait(self._watcher)  # aborts a restart in progress
        if self._process is not None and self._process.returncode is None:
            await self._terminate(self._process, signal.SIGTERM, grace_s)

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _set_state(self, state: ChildState, detail: str = "") -> None:
        if state is not self.state or detail:
            self.state = state
            self.detail = detail
            self._changed.set()
            self._observe(self.spec.name, state, detail)

    async def _launch(self) -> ReadyLine:
        self._observe(self.spec.name, ChildState.STARTING, "")
        try:
            if self.spec.before_launch is not None:
                self.spec.before_launch()
            self.log.touch(mode=0o600)
            with self.log.open("a+b") as log:  # kept open, because it may be deleted during the start
                return await self._run_until_ready(log)
        except OSError as error:
            self._stop_pipe.close()
            raise StartFailed(self.spec.name, reason=str(error), log=self.log, tail="", returncode=None) from error

    async def _run_until_ready(self, log: BinaryIO) -> ReadyLine:
        log_offset = log.tell()
        self._process = process = await asyncio.create_subprocess_exec(
            *self.spec.command(self.ready),
            stdin=self._stop_pipe.open(),
            stdout=log,
            stderr=log,
            start_new_session=True,
            env={**os.environ, **(self.spec.environment or {}), SUPERVISOR_VARIABLE: str(os.getpid())},
        )
        try:
            async with asyncio.timeout(self.spec.ready_timeout_s):
                ready = await self._await_ready(process, log, log_offset)
        except asyncio.CancelledError:
            raise  # the caller then calls ``stop``, which gives the child time to stop its own children
        except BaseException as error:
            await self._terminate(process, signal.SIGKILL, KILL_WAIT_S)
            if isinstance(error, TimeoutError):
                reason = f"not ready within {self.spec.ready_timeout_s:g} s"
                raise self._failure(reason, log, log_offset, None) from None
            raise
        if ready is None:
            self._stop_pipe.close()
            _kill_group(process.pid)  # orphans, such as tensor-parallel workers, would keep their GPU memory
            raise self._failure(_describe_exit(process.returncode), log, log_offset, process.returncode)
        if self.ready is None:
            self._reservations = list(_reserve_ports(ready))
        self.ready, self.address = ready, ready.address
        self._set_state(ChildState.READY, ready.address)
        return ready

    async def _relaunch(self, num_restarts: int, reason: str) -> ReadyLine:
        self._set_state(ChildState.RESTARTING, reason)
        await asyncio.sleep(self.spec.restart.pause_s(num_restarts))
        self.restarts += 1
        return await self._launch()

    async def _await_ready(
        self, process: asyncio.subprocess.Process, log: BinaryIO, log_offset: int
    ) -> ReadyLine | None:
        """Follow the log until the ready line, forwarding notices. Return None if the child exits first."""
        position = log_offset
        rest = b""
        while True:
            ended = process.returncode is not None
            chunk = _read(log, position)
            position += len(chunk)
            *lines, rest = (rest + chunk).split(b"\n")
            for line in map(_decode, lines):
                if (ready := parse_ready(line)) is not None:
                    return ready
                self._on_log_line(line)
            if ended:
                return None
            await asyncio.sleep(POLL_S)

    def _on_log_line(self, line: str) -> None:
        if (address := parse_address(line)) is not None:
            self.address = address
            self._changed.set()
        if (notice := parse_notice(line)) is not None:
            self._observe(self.spec.name, ChildState.STARTING, notice)

    def _failure(self, reason: str, log: BinaryIO, log_offset: int, returncode: int | None) -> StartFailed:
        tail = _read(log, max(log_offset, os.fstat(log.fileno()).st_size - TAIL_BYTES))
        lines = _decode(tail).splitlines()
        disk = os.fstatvfs(log.fileno())
        if disk.f_blocks and not disk.f_bavail:  # the log cannot tell
            reason += "; the log's disk is full, so free some space or use --log-dir"
        return StartFailed(
            self.spec.name, reason=reason, log=self.log, tail="\n".join(lines[-TAIL_LINES:]), returncode=returncode
        )

    async def _watch(self) -> None:
        """Restart the child whenever it exits or freezes, up to the limit of consecutive restarts."""
        num_restarts = 0
        detail = ""
        while True:
            if self._process is not None and self.state is ChildState.READY:
                started_at = time.monotonic()
                detail = await self._wait_for_end(self._process)
                self._stop_pipe.close()
                _kill_group(self._process.pid)  # processes orphaned by the crash
                num_restarts = 0 if time.monotonic() - started_at >= self.spec.restart.healthy_s else num_restarts
            if num_restarts >= self.spec.restart.limit:
                self._set_state(ChildState.FAILED, detail)
                return
            try:
                await self._relaunch(num_restarts, detail)
            except StartFailed as error:
                detail = str(error)
            num_restarts += 1

    async def _wait_for_end(self, process: asyncio.subprocess.Process) -> str:
        """Wait until the child exits, or kill it once it is frozen. Return the reason."""
        timeout_s = self.spec.frozen_timeout_s
        frozen = asyncio.create_task(wait_until_frozen(process.pid, self._stop_pipe.take_pulses, timeout_s))
        exited = asyncio.create_task(process.wait())
        try:
            await asyncio.wait((frozen, exited), return_when=asyncio.FIRST_COMPLETED)
        finally:
            frozen.cancel()
            exited.cancel()
        if process.returncode is not None:
            return _describe_exit(process.returncode)
        await self._terminate(process, signal.SIGKILL, KILL_WAIT_S)
        return f"killed because it was frozen for {timeout_s:g} s"

    async def _terminate(self, process: asyncio.subprocess.Process, signum: signal.Signals, grace_s: float) -> None:
        """Signal the child, then kill it and all its descendants that outlive the grace period."""
        descendants = _descendants(process.pid)
        deadline = time.monotonic() + grace_s
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(signum)
            process.send_signal(signal.SIGCONT)  # a stopped child would use up the grace period
        self._stop_pipe.close()
        if not await _wait_for_exit(process, grace_s):
            descendants |= _descendants(process.pid)
            _kill_group(process.pid)
            await _wait_for_exit(process, KILL_WAIT_S)
        while signum is not signal.SIGKILL and any(map(_is_alive, descendants)) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        _kill_group(process.pid)
        _kill(descendants)


def _reserve_ports(ready: ReadyLine) -> Iterator[Reservation]:
    for address in filter(None, (ready.address, ready.http, ready.admin)):
        with contextlib.suppress(InvalidRequest):  # this system cannot share ports
            yield Reservation("port", host_of(address), int(address.rpartition(":")[2]), held=True)


async def _wait_for_exit(process: asyncio.subprocess.Process, timeout_s: float) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await process.wait()
    return process.returncode is not None


def _decode(output: bytes) -> str:
    """A child inherits this process's locale, and so writes in the encoding of its streams."""
    return output.decode(getattr(sys.__stderr__, "encoding", "utf-8"), "replace")


def _read(log: BinaryIO, position: int) -> bytes:
    return os.pread(log.fileno(), max(0, os.fstat(log.fileno()).st_size - position), position)


def _describe_exit(returncode: int | None) -> str:
    if returncode is not None and returncode < 0:
        return f"killed by {signal.Signals(-returncode).name}"
    return f"exit code {returncode}"


def _descendants(pid: int) -> set[psutil.Process]:
    with contextlib.suppress(psutil.NoSuchProcess):
        return set(psutil.Process(pid).children(recursive=True))
    return set()


def _is_alive(process: psutil.Process) -> bool:
    """An orphan stays a zombie where nothing reaps it, as in a container whose first process only sleeps."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def _kill(processes: Iterable[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def _kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
