"""How long ``paceline up`` takes to get ready, and what its processes hold when they are idle.

A cluster is started and stopped again and again: from the command to its ready line, in seconds, and the CPU seconds
that all its processes took until then, which others on the machine change less. With ``--against FOLDER``, a checkout
of another commit, the two take turns. Then the resident sets of the processes after an answer, and their peaks; a
router's is that of Ray's processes and its own together.

The bars: an idle target of the demo model at most 900 MB; against another commit, at most 0.6 of its time to ready.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
from paceline_client import Client

from bench.lib import stats
from bench.lib.arguments import parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run

HERE = Path(__file__).parents[2]
READY = "paceline ready "
STOP_S = 60.0
TIME_BAR = 0.6
RESIDENT_BAR_MB = 900
SERVICES = ("verifier", "draft", "router")


@dataclass(frozen=True, slots=True)
class Memory:
    """Of one or more processes, in MB of a million bytes."""

    resident: float = 0.0
    peak: float = 0.0

    def __add__(self, other: Memory) -> Memory:
        return Memory(self.resident + other.resident, self.peak + other.peak)

    def __str__(self) -> str:
        return f"{self.resident:.0f} MB (peak {self.peak:.0f})"


@dataclass(frozen=True, slots=True)
class Start:
    """What was seen of one start."""

    seconds: float
    cpu_seconds: float
    memory: dict[str, Memory]
    numerics_class: str


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--against", type=Path, metavar="FOLDER", help="a checkout of another commit")
    options.add_argument("--repeats", type=int, default=5, help="starts of each, 5 or more (default: %(default)s)")
    with benchmark_run(options) as arguments:
        if arguments.repeats < stats.MIN_REPEATS:
            options.error(f"expected --repeats {stats.MIN_REPEATS} or more")
        asked = ["--model", arguments.model, "--threads", str(arguments.threads)]
        met = compared(asked, arguments.against, arguments.repeats)
    return 0 if met or not arguments.check else 1


def compared(asked: list[str], against: Path | None, repeats: int) -> bool:
    """Start this checkout's cluster, and another's in turn with it, and say whether the bars are met."""
    trees = {"this": HERE} | ({"the other": against.resolve()} if against else {})
    starts: dict[str, list[Start]] = {name: [] for name in trees}
    with progress("starts", len(trees) * (repeats + 1)) as done:
        for number in range(repeats + 1):
            order = list(trees.items())
            for name, folder in order if number % 2 else reversed(order):
                start = started(folder, asked)
                if number:  # the first fills caches and builds kernels
                    starts[name].append(start)
                done()
    for name, seen in starts.items():
        tell(name, seen)
    met = True
    if len(trees) > 1:
        ours, theirs = starts["this"], starts["the other"]
        cpu = stats.ratio([start.cpu_seconds for start in ours], [start.cpu_seconds for start in theirs])
        print(f"CPU seconds to ready, this / the other: {cpu}")
        taken = stats.ratio([start.seconds for start in ours], [start.seconds for start in theirs])
        met &= stats.at_most("to ready, this / the other", taken, TIME_BAR)
    return small(starts["this"]) and met


def tell(name: str, starts: list[Start]) -> None:
    """Print what was seen of one checkout."""
    print(f"{name}: to ready {stats.spread([start.seconds for start in starts])} s, "
          f"CPU {stats.spread([start.cpu_seconds for start in starts])} s, "
          f"numerics class {starts[-1].numerics_class}")  # fmt: skip
    print(f"{name}: idle {', '.join(f'{service} {starts[-1].memory[service]}' for service in SERVICES)}")


def small(starts: list[Start]) -> bool:
    """Print the bar of memory, and say whether it is met."""
    most = max(start.memory["verifier"].resident for start in starts)
    met = most <= RESIDENT_BAR_MB
    print(f"bar: resident set of an idle target at most {RESIDENT_BAR_MB} MB: {most:.0f} {'met' if met else 'MISSED'}")
    return met


def started(folder: Path, asked: list[str]) -> Start:
    """Start the cluster of a checkout, look at it, stop it."""
    began = time.perf_counter()
    with running(folder, asked) as (process, addresses):
        seconds = time.perf_counter() - began
        tree = [process, *process.children(recursive=True)]
        cpu_seconds = sum(map(cpu, tree))
        with Client(addresses["grpc"]) as client:
            answer = client.generate("Ready?", max_tokens=8, temperature=0.0)
        return Start(seconds, cpu_seconds, memory(tree), answer.started.numerics_class)


@contextlib.contextmanager
def running(folder: Path, asked: list[str]) -> Iterator[tuple[psutil.Process, dict[str, str]]]:
    """A cluster that is ready, and its grpc and http addresses; stopped in the end.

    Raises RuntimeError if it gets not so far.
    """
    command = [sys.executable, "-m", "paceline.cli.main", "up", "--http-port", "0", "--grpc-port", "0", *asked]
    process = psutil.Popen(
        command, cwd=folder, env=environment_of(folder),
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        line = process.stdout.readline()
        if not line.startswith(READY):
            raise RuntimeError(f"{folder}: expected a cluster that gets ready, got\n{process.communicate()[1]}")
        yield process, dict(part.split("=", 1) for part in line.removeprefix(READY).split())
    finally:
        if process.poll() is None:
            process.send_signal(signal.SIGINT)
        try:
            process.communicate(timeout=STOP_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()


def environment_of(folder: Path) -> dict[str, str]:
    """In which Python finds a checkout's code."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(str(folder / part) for part in ("services", "clients/python"))}


def cpu(process: psutil.Process) -> float:
    """CPU seconds of a process and those of its children that have ended; 0 if it has ended itself."""
    try:
        return float(sum(process.cpu_times()[:4]))
    except psutil.NoSuchProcess:
        return 0.0


def memory(processes: list[psutil.Process]) -> dict[str, Memory]:
    """By service; a router's with all that it started."""
    found = dict.fromkeys(SERVICES, Memory())
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess, ValueError):
            line = process.cmdline()
            service = line[line.index("-m") + 1].removeprefix("paceline.")
            members = [process, *process.children(recursive=True)] if service == "router" else [process]
            if service in found:
                found[service] = sum(map(held, members), Memory())
    return found


def held(process: psutil.Process) -> Memory:
    """Of one process."""
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    fields = dict(line.split(":", 1) for line in lines)
    resident, peak = (int(fields[name].split()[0]) * 1024 / 1e6 for name in ("VmRSS", "VmHWM"))
    return Memory(resident, peak)


if __name__ == "__main__":
    sys.exit(main())
