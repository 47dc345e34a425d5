"""The frame of a run: argument parsing, the header that describes the machine, and the stored report.

    with benchmark_run(parser(__doc__)) as arguments:
        met = measure(arguments)

With ``--report``, the output also goes to ``bench/results``, where it replaces that run's previous report.
"""

import io
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, redirect_stdout
from pathlib import Path
from typing import TextIO

from paceline.engine.hardware import processor

from bench import catalogue
from bench.catalogue import RESULTS
from bench.lib import limits, machine, processors
from bench.lib.arguments import parse


@contextmanager
def benchmark_run(
    options: ArgumentParser, *, argv: Sequence[str] | None = None, results: Path = RESULTS
) -> Iterator[Namespace]:
    """Parse the arguments, print the header, and run the block. ``argv`` is the run's name and its arguments."""
    name, *given = argv or [_running_name(), *sys.argv[1:]]
    arguments = parse(options, name, given)
    with reporting(name, arguments, results):
        print(header(name, given, getattr(arguments, "threads", None)), flush=True)
        yield arguments


@contextmanager
def reporting(name: str, arguments: Namespace, results: Path = RESULTS) -> Iterator[None]:
    """Judge the block's figures by the limits of the report ``name``. With ``--report``, store its output as that."""
    own_limits = limits.of_report(name, processors.short_name(processor().name), enforced=not arguments.quick)
    with limits.applying(own_limits), tee_stdout(report_path(name, results)) if arguments.report else nullcontext():
        yield


def _running_name() -> str:
    spec = sys.modules["__main__"].__spec__
    if spec is None:
        raise SystemExit("Start benchmarks with `python -m bench NAME`.")
    return catalogue.name_of(spec.name)


def report_path(name: str, results: Path = RESULTS) -> Path:
    return results / f"{name}.txt"


def header(name: str, given: Sequence[str], threads: int | None = None) -> str:
    """Describe the command and the machine. Paths outside the repository are reduced to their last component."""
    words = (Path(word).name if word.startswith(("../", "/")) else word for word in given)
    return "\n".join([" ".join(["python -m bench", name, *words]), *machine.description(threads)])


@contextmanager
def tee_stdout(file: Path) -> Iterator[None]:
    """Copy the block's output to ``file``, which is left unchanged if the block raises."""
    copy = io.StringIO()
    assert sys.stdout is not None
    with redirect_stdout(_Tee(sys.stdout, copy)):
        yield
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(copy.getvalue(), encoding="utf-8")


class _Tee(io.TextIOBase):
    def __init__(self, *files: TextIO) -> None:
        self._files = files

    def write(self, text: str) -> int:
        for file in self._files:
            file.write(text)
        return len(text)

    def flush(self) -> None:
        for file in self._files:
            file.flush()
