"""How a bench begins, and where its report goes.

    with begun(parser(__doc__)) as arguments:
        met = measure(arguments)

It says first what it runs on. With ``--report`` whatever it prints goes into ``bench/results`` too: a file for every
bench and processor, written once the bench has come to its end.
"""

from __future__ import annotations

import io
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, redirect_stdout
from pathlib import Path
from typing import TextIO

from paceline.engine.backends.cpu.machine import processor

from bench.lib import machine

RESULTS = Path(__file__).parents[1] / "results"


@contextmanager
def begun(
    options: ArgumentParser, *, argv: Sequence[str] | None = None, results: Path = RESULTS
) -> Iterator[Namespace]:
    """The arguments of a bench, whose work is the block. ``argv``: its own path, then what it was given."""
    path, *given = sys.argv if argv is None else argv
    arguments = options.parse_args(given)
    name = Path(path).parent.name if Path(path).stem == "__main__" else Path(path).stem
    with copied(file_of(name, results)) if arguments.report else nullcontext():
        print(header(name, given, getattr(arguments, "threads", None)), flush=True)
        yield arguments


def file_of(name: str, results: Path = RESULTS) -> Path:
    """Where a report from this processor is stored."""
    return results / f"{name}-{machine.slug(processor().name)}.txt"


def header(name: str, given: Sequence[str], threads: int | None = None) -> str:
    """The command and the machine. Paths outside the repository are cut to their names: nobody else has them."""
    words = (Path(each).name if each.startswith(("../", "/")) else each for each in given)
    return "\n".join([" ".join(["python -m", f"bench.{name}", *words]), *machine.description(threads)])


@contextmanager
def copied(file: Path) -> Iterator[None]:
    """What the block prints, in a file too, which is left as it was if the block fails."""
    copy = io.StringIO()
    assert sys.stdout is not None
    with redirect_stdout(_Both(sys.stdout, copy)):
        yield
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(copy.getvalue(), encoding="utf-8")


class _Both(io.TextIOBase):
    def __init__(self, first: TextIO, second: TextIO) -> None:
        self._files = (first, second)

    def write(self, text: str) -> int:
        for file in self._files:
            file.write(text)
        return len(text)

    def flush(self) -> None:
        for file in self._files:
            file.flush()
