"""The protocol between a worker and its parent: address, ready and warning lines, signals, and exit with the parent."""

import ctypes
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from types import FrameType

READY_PREFIX = "PACELINE-READY "
ADDRESS_PREFIX = "PACELINE-ADDRESS "
WARNING = "warning: "  # this and the next mark log lines that the parent should show
NOTE = "note: "
PARENT_POLL_S = 1.0
_PR_SET_PDEATHSIG = 1


@dataclass(frozen=True, slots=True)
class ReadyLine:
    """Announces that a worker is serving."""

    service: str  # draft, target or router
    address: str  # host:port
    pid: int
    incarnation: str
    model_id: str
    http: str = ""  # host:port of a router's HTTP ingress
    admin: str = ""  # host:port of a worker's admin port, if it has one
    pids: tuple[int, ...] = ()  # router replicas, supervised by `pid`

    @property
    def ports(self) -> tuple[str, ...]:
        """Config overrides that restart the worker on the same ports."""
        router = {"grpc_port": self.address, "http_port": self.http}
        addresses = router if self.http else {"port": self.address, "admin_port": self.admin}
        return tuple(f"{name}={address.rpartition(':')[2]}" for name, address in addresses.items() if address)

    def line(self) -> str:
        return READY_PREFIX + json.dumps(asdict(self))


def announce_address(address: str) -> None:
    """Print the address line, as soon as the port is reserved."""
    _print(ADDRESS_PREFIX + address)


def parse_address(line: str) -> str | None:
    """The host:port of an address line; None for any other."""
    return line.removeprefix(ADDRESS_PREFIX).strip() if line.startswith(ADDRESS_PREFIX) else None


def announce(
    service: str,
    address: str,
    incarnation: str,
    model_id: str,
    *,
    http: str = "",
    admin: str = "",
    pids: Sequence[int] = (),
) -> None:
    _print(ReadyLine(service, address, os.getpid(), incarnation, model_id, http, admin, tuple(pids)).line())


def parse_ready(line: str) -> ReadyLine | None:
    """Parse a ready line; None for any other line, including one garbled by another thread's output."""
    if not line.startswith(READY_PREFIX):
        return None
    try:
        fields = json.loads(line.removeprefix(READY_PREFIX))
        return ReadyLine(**fields | {"pids": tuple(fields.get("pids", ()))})
    except ValueError, TypeError, AttributeError:
        return None


def parse_notice(line: str) -> str | None:
    """Extract a warning, or a note with its mark, from a log line that starts with a worker's name."""
    source, _, message = line.partition(": ")
    if not source.startswith("paceline ") or not message.startswith((WARNING, NOTE)):
        return None
    return message.removeprefix(WARNING)


def _print(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def handled_signals(*numbers: int) -> tuple[int, ...]:
    """Filter out the signals that this process was started with ignored.

    nohup ignores SIGHUP, and shells ignore SIGINT for background jobs. SIGTERM is always kept, as it is deliberate.
    """
    return tuple(
        number for number in numbers if number == signal.SIGTERM or signal.getsignal(number) is not signal.SIG_IGN
    )


@contextmanager
def on_stop_signals(handler: Callable[[int, FrameType | None], object]) -> Iterator[None]:
    """Within the block, SIGTERM calls ``handler``, and so does SIGINT unless it is ignored."""
    previous = {number: signal.signal(number, handler) for number in handled_signals(signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, restored in previous.items():
            signal.signal(number, restored)


def exit_on_sigterm_as_pid_1() -> None:
    """Make SIGTERM end a container's first process, as it does any other, until a later handler takes over.

    Linux drops the signals that process 1 does not handle, so a pod would keep loading for its whole grace period.
    """
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))


def follow_parent(parent_pid: int) -> None:
    """Exit immediately when the parent process exits.

    PR_SET_PDEATHSIG does this on Linux, but not if the parent died before this call or only its starting thread did. A
    daemon thread that polls once a second covers those cases and other systems.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    threading.Thread(target=_exit_with, args=(parent_pid,), name="follow-parent", daemon=True).start()


def _exit_with(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(PARENT_POLL_S)
    os._exit(1)
