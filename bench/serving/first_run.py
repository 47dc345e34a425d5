"""Times `make run` as a newcomer sees it: in a terminal, in a fresh copy of the repository, with empty caches.

Each run downloads the committed code's packages and the demo model, so the figures include the network.
"""

import os
import select
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.machine import ROOT
from bench.lib.progress import LINE_INTERVAL_S, log_elapsed
from bench.lib.report import benchmark_run
from bench.lib.tether import tethered

_DEMO_BEGINS = b" --demo "  # make prints the command
_CLUSTER_READY = b"paceline ready "
_CACHE_VARIABLES = ("PACELINE_HOME", "HF_HOME", "HF_HUB_CACHE", "PIP_CACHE_DIR", "XDG_CACHE_HOME")
_MAKE_VARIABLES = ("MAKEFLAGS", "MAKELEVEL", "MFLAGS")
_TIMEOUT_S = 1800.0


@dataclass(frozen=True, slots=True)
class FirstRun:
    """Seconds since the command was entered."""

    set_up_s: float
    ready_s: float
    total_s: float
    longest_silence_s: float

    def __str__(self) -> str:
        return (
            f"set up after {self.set_up_s:.0f} s, cluster ready after {self.ready_s:.0f} s, "
            f"finished after {self.total_s:.0f} s; longest silence {self.longest_silence_s:.0f} s"
        )


def first_run() -> FirstRun:
    with tempfile.TemporaryDirectory() as scratch:
        checkout = Path(scratch, "checkout")
        subprocess.run(["git", "clone", "--quiet", "--no-checkout", str(ROOT), str(checkout)], check=True)
        subprocess.run(["git", "checkout", "--quiet", "--detach", "HEAD"], cwd=checkout, check=True)
        output = list(_timed_output(checkout, _empty_caches(Path(scratch))))
    times = [0.0, *(seconds for seconds, _ in output)]
    return FirstRun(
        set_up_s=_first_time_of(_DEMO_BEGINS, output),
        ready_s=_first_time_of(_CLUSTER_READY, output),
        total_s=times[-1],
        longest_silence_s=max(later - earlier for earlier, later in pairwise(times)),
    )


def _empty_caches(folder: Path) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if name not in _MAKE_VARIABLES}
    return inherited | {name: str(folder / name.lower()) for name in _CACHE_VARIABLES} | {"TERM": "xterm"}


def _timed_output(checkout: Path, environment: dict[str, str]) -> Iterator[tuple[float, bytes]]:
    """Run `make run` in a terminal, and yield what it prints, with the time. Raises RuntimeError if it fails."""
    terminal, device = os.openpty()
    start_s = time.monotonic()
    command = tethered(["make", "run", f"PYTHON={Path(sys.executable).resolve()}"])
    with subprocess.Popen(command, cwd=checkout, env=environment, stdout=device, stderr=device) as process:
        os.close(device)
        last_output = b""
        next_line_s = LINE_INTERVAL_S
        while process.poll() is None:
            has_output = select.select([terminal], [], [], 0.2)[0]
            seconds = time.monotonic() - start_s
            if has_output and (chunk := _read(terminal)):
                last_output = (last_output + chunk)[-2000:]
                yield seconds, chunk
            if seconds > next_line_s:
                log_elapsed(f"make run: {seconds:.0f} s")
                next_line_s += LINE_INTERVAL_S
            if seconds > _TIMEOUT_S:
                process.terminate()
    os.close(terminal)
    if process.returncode != 0:
        raise RuntimeError(f"make run failed:\n{last_output.decode(errors='replace')}")
    yield time.monotonic() - start_s, b""


def _read(terminal: int) -> bytes:
    try:
        return os.read(terminal, 1 << 16)
    except OSError:  # the last writer has closed the terminal
        return b""


def _first_time_of(marker: bytes, output: list[tuple[float, bytes]]) -> float:
    tail = b""
    for seconds, chunk in output:
        tail = tail[-len(marker) :] + chunk
        if marker in tail:
            return seconds
    raise RuntimeError(f"make run never printed {marker!r}")


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument(
        "--repeats", "--pairs", type=int, default=SampleSize(2, quick=1), help="runs (default: %(default)s)"
    )
    with benchmark_run(options) as arguments:
        runs = []
        for _ in range(arguments.repeats):
            runs.append(first_run())
            print(runs[-1], flush=True)
        print(f"median seconds: {statistics.median(run.total_s for run in runs):.0f}")
        met = stats.goal_at_most("longest silence in seconds", max(run.longest_silence_s for run in runs), 15)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
