"""Helpers for the tests of ``python -m paceline.draft`` and ``python -m paceline.verifier``."""

import contextlib
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator

from paceline.common.runtime.programs.process import ReadyLine, parse_address, parse_ready

from tests.support.waiting import PATIENCE_S


@contextlib.contextmanager
def taken_port() -> Iterator[int]:
    """Yield a port that is already in use."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        yield taken.getsockname()[1]


def start(service: str, *settings: str) -> tuple[subprocess.Popen[str], ReadyLine]:
    """Start a worker process and wait until it is ready."""
    command = [sys.executable, "-m", f"paceline.{service}"]
    command += [word for setting in settings for word in ("--set", setting)]
    child = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert child.stdout is not None
    address = parse_address(child.stdout.readline())
    ready = parse_ready(child.stdout.readline())
    assert ready is not None
    assert ready.address == address, "the worker is ready at another address than it announced"
    return child, ready


def stop_worker(child: subprocess.Popen[str], number: signal.Signals) -> str:
    """Send a signal, wait for a clean exit, and return standard error."""
    child.send_signal(number)
    return wait_for_exit(child)


def wait_for_exit(child: subprocess.Popen[str]) -> str:
    """Wait for a clean exit, and return standard error."""
    _, errors = child.communicate(timeout=PATIENCE_S)
    assert child.returncode == 0, errors
    return errors
