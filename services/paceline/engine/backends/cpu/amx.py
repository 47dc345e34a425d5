"""Enables the AMX kernels once they have passed their self-test, in a child process because a fault would be fatal."""

import ctypes
import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from paceline.engine.backends.interface import FallbackReason

_TIMEOUT_S = 60.0  # for under a second of work, so that a busy machine keeps its numerics class
_HINT = "engine.numerics=native selects the AVX-512 kernels without trying AMX"


@dataclass(frozen=True, slots=True)
class Report:
    failure: str = ""
    slow: bool = False
    min_rows: tuple[int, ...] = ()  # from which each block format uses tiles; 0 for never


def self_test_command(openmp: Path, library: ctypes.CDLL) -> tuple[str, ...]:
    script = Path(__file__).with_name("amx_self_test.py")
    return sys.executable, "-I", "-S", str(script), str(openmp), library._name  # noqa: SLF001  # public in ctypes


def run_self_test(command: tuple[str, ...], timeout_s: float = _TIMEOUT_S) -> Report:
    try:
        done = subprocess.run(  # noqa: S603  # a fixed command
            command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=timeout_s, check=False
        )
    except subprocess.TimeoutExpired:
        return Report(f"no result within {timeout_s:g} s")
    except OSError as error:
        return Report(f"it could not start ({error})")
    if done.returncode < 0:
        return Report(f"it crashed ({signal.strsignal(-done.returncode)})")
    if done.returncode:
        return Report(done.stderr.strip().rpartition("\n")[2] or f"exit status {done.returncode}")
    try:
        fields = json.loads(done.stdout)
        return Report(slow=fields["slow"], min_rows=tuple(fields["min_rows"]))
    except ValueError, KeyError, TypeError:
        return Report(f"unreadable output {done.stdout[:80]!r}")


def enable(library: ctypes.CDLL, report: Report, *, required: bool) -> FallbackReason | None:
    """Prepare this process for the library's matmuls, or say why not. If AMX is ``required``, its speed is ignored."""
    if report.failure:
        return FallbackReason(f"the AMX self-test failed: {report.failure}", _HINT)
    if report.slow and not required:
        return FallbackReason("AMX is much slower than AVX-512 on this machine", "engine.numerics=amx uses it anyway")
    if error := library.paceline_amx_request_permission():
        return FallbackReason(f"the operating system does not permit AMX in this process ({os.strerror(error)})", _HINT)
    for block_format, rows in enumerate(report.min_rows, 1):
        library.paceline_amx_set_min_rows(block_format, rows)
    return None
