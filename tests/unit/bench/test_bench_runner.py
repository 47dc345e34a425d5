"""``python -m bench``: the catalogue, quick mode and progress."""

import subprocess
import sys
from importlib.util import find_spec

import pytest

from bench import __main__ as runner
from bench.catalogue import RUNS, Run, name_of
from bench.lib.arguments import SampleSize, base_parser, parse
from bench.lib.machine import ROOT
from bench.lib.progress import LINE_INTERVAL_S, progress


def test_without_a_name_every_run_is_listed(capsys):
    assert runner.main([]) == 0
    listed = {line.split()[0] for line in capsys.readouterr().out.splitlines() if line.startswith("  ")}
    assert listed >= set(RUNS)


def test_the_catalogue_names_every_module_that_is_a_run():
    files = [file for folder in ("bench", "tests/acceptance", "tools") for file in (ROOT / folder).rglob("*.py")]
    runs = [file for file in files if "benchmark_run(" in file.read_text() and file.parent.name != "lib"]
    names = {name_of(".".join(file.relative_to(ROOT).with_suffix("").parts)) for file in runs}
    assert names <= set(RUNS)
    assert all(find_spec(run.module) for run in RUNS.values())


def test_a_name_starts_its_run_with_the_options():
    command = [sys.executable, "-m", "bench", "segments", "--help"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout.startswith("usage: python -m bench segments")


def test_an_unknown_name_suggests_a_close_one(capsys):
    assert runner.main(["engin"]) == 2
    assert "Did you mean 'engine'?" in capsys.readouterr().err


def test_all_continues_after_a_failure(capfd):
    runs = {"broken": Run("no_such_module", ""), "working": Run("platform", "")}
    assert runner.run_all(runs, []) == 1
    summary = [line.split()[:2] for line in capfd.readouterr().out.splitlines()[-2:]]
    assert summary == [["broken", "FAILED"], ["working", "ok"]]


@pytest.mark.parametrize(("argv", "repeats"), [([], 30), (["--quick"], 5), (["--quick", "--repeats", "9"], 9)])
def test_quick_reduces_only_defaults(argv, repeats):
    options = base_parser("")
    options.add_argument("--repeats", type=int, default=SampleSize(30, quick=5))
    assert parse(options, "example", argv).repeats == repeats


def test_a_quick_run_cannot_replace_a_report(capsys):
    with pytest.raises(SystemExit):
        parse(base_parser(""), "example", ["--quick", "--report"])
    assert "not allowed with" in capsys.readouterr().err


def test_progress_is_rate_limited(capsys):
    now = 0.0
    with progress("prompts", 4, clock=lambda: now) as step:
        for _ in range(4):
            now += LINE_INTERVAL_S / 2
            step()
    assert capsys.readouterr().err == "prompts: 2 of 4\nprompts: 4 of 4\n"
