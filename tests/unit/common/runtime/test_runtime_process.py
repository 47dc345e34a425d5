"""Ready lines round-trip, and other lines are not mistaken for them."""

import os
import subprocess
import sys

import pytest
from paceline.common.runtime.programs.command import log_line
from paceline.common.runtime.programs.process import (
    READY_PREFIX,
    WARNING,
    ReadyLine,
    announce,
    parse_notice,
    parse_ready,
)

from tests.support.waiting import FOREVER_S, until_exited

READY = ReadyLine("router", "127.0.0.1:9000", 7, "abc", "demo", http="127.0.0.1:8000", pids=(8, 9))


def test_a_ready_line_round_trips() -> None:
    assert parse_ready(READY.line()) == READY
    assert parse_ready(READY.line() + "\r\n") == READY


def test_announcing_prints_one_ready_line(capsys: pytest.CaptureFixture[str]) -> None:
    announce("draft", "127.0.0.1:1", "i", "m\nodel")
    (line,) = capsys.readouterr().out.splitlines()
    assert parse_ready(line) == ReadyLine("draft", "127.0.0.1:1", os.getpid(), "i", "m\nodel")


@pytest.mark.parametrize(
    "line",
    [
        "",
        "loading the model",
        " " + READY.line(),
        READY_PREFIX,
        READY_PREFIX + "{",
        READY_PREFIX + "[]",
        READY_PREFIX + "null",
        READY_PREFIX + "{}",
        READY_PREFIX + '{"service": "draft"}',
        READY_PREFIX + READY.line().removeprefix(READY_PREFIX).replace("address", "adress"),
        READY.line()[:-5],
    ],
)
def test_any_other_line_is_none(line: str) -> None:
    assert parse_ready(line) is None


def test_warning_lines_are_recognised_and_no_others(capsys: pytest.CaptureFixture[str]) -> None:
    log_line("verifier", f"{WARNING}no compiler: slow")
    assert parse_notice(capsys.readouterr().err.rstrip()) == "no compiler: slow"
    assert parse_notice("paceline verifier: note: packing weights: 40%") == "note: packing weights: 40%"
    others = ["", "warning: x", "python: warning: x", "paceline target: loading", READY.line()]
    assert [parse_notice(line) for line in others] == [None] * len(others)


CHILD = f"""
import subprocess, sys, time
code = "import os, sys, time; from paceline.common.runtime.programs.process import follow_parent;"
code += "follow_parent(int(sys.argv[1]));"
code += "print(os.getpid(), flush=True); time.sleep({FOREVER_S})"
import os
grandchild = subprocess.Popen([sys.executable, "-c", code, str(os.getpid())], stdout=sys.stdout)
time.sleep({FOREVER_S})
"""


def test_a_process_ends_with_its_parent() -> None:
    child = subprocess.Popen([sys.executable, "-c", CHILD], stdout=subprocess.PIPE, text=True)
    assert child.stdout is not None
    pid = int(child.stdout.readline())
    child.kill()
    child.wait()
    child.stdout.close()
    until_exited([pid])
