"""A bench's report: what machine it is of, and that only a whole one takes the old one's place."""

import sys
from pathlib import Path

import pytest
from paceline.engine.hardware import processor

from bench.lib import machine
from bench.lib.arguments import base_parser, parser
from bench.lib.report import benchmark_run


def test_a_report_holds_what_was_printed_and_where(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with benchmark_run(parser("doc"), argv=["speed", "--report", "--threads", "3"], results=tmp_path):
        sys.stdout.write("ratio 1.5\n")
    [file] = tmp_path.iterdir()
    assert file.name == "speed.txt"
    told = file.read_text()
    assert told == capsys.readouterr().out
    assert told.splitlines()[0] == "python -m bench speed --report --threads 3"
    assert told.splitlines()[-1] == "ratio 1.5"
    for words in (f"commit {machine.commit()}", processor().name, "3 threads"):
        assert words in told


def test_a_bench_that_fails_leaves_the_report_there_was(tmp_path: Path) -> None:
    with benchmark_run(base_parser("doc"), argv=["speed", "--report"], results=tmp_path):
        sys.stdout.write("whole")
    [file] = tmp_path.iterdir()
    before = file.read_text()
    with pytest.raises(RuntimeError, match="halfway"):
        _fail(tmp_path)
    assert file.read_text() == before


def _fail(results: Path) -> None:
    with benchmark_run(base_parser("doc"), argv=["speed", "--report"], results=results):
        raise RuntimeError("halfway")


def test_nothing_is_kept_unasked(tmp_path: Path) -> None:
    with benchmark_run(base_parser("doc"), argv=["speed"], results=tmp_path / "results") as arguments:
        assert not arguments.check
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("text", "name"), [("AMD EPYC 25 17 1", "amd-epyc-25-17-1"), ("  Xeon(R) @ 2.0GHz ", "xeon-r-2-0ghz")]
)
def test_slugs(text: str, name: str) -> None:
    assert machine.slug(text) == name
