"""Inherited ignored signals stay ignored, and test children do not inherit any."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from paceline.common.runtime.programs.process import handled_signals

from tests.support.signals import ignoring
from tests.support.waiting import PATIENCE_S

ROOT = Path(__file__).parents[4]
STOPS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
HANDLED_SIGNALS_SCRIPT = (
    "import signal\nfrom paceline.common.runtime.programs.process import handled_signals\n"
    "print([int(each) for each in handled_signals({})])"
)
RESTORED = """
import subprocess, sys
from tests.support.signals import restore_for_children
if sys.argv[1] == "restored":
    restore_for_children()
code = "import signal; print(signal.getsignal(signal.SIGINT) is signal.default_int_handler)"
subprocess.run([sys.executable, "-c", code], check=True)
"""


def output_with_ignored(number: signal.Signals, *arguments: str) -> str:
    command = ignoring(number, [sys.executable, "-c", *arguments])
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE_S, check=True)
    return done.stdout


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_a_signal_that_was_ignored_from_the_start_is_not_obeyed(number: signal.Signals) -> None:
    assert handled_signals(*STOPS) == STOPS
    output = output_with_ignored(
        number, HANDLED_SIGNALS_SCRIPT.format(", ".join(str(signum) for signum in map(int, STOPS)))
    )
    assert output == f"{[int(signum) for signum in STOPS if signum is not number]}\n"


def test_sigterm_is_always_obeyed() -> None:
    assert (
        output_with_ignored(signal.SIGTERM, HANDLED_SIGNALS_SCRIPT.format(int(signal.SIGTERM)))
        == f"[{int(signal.SIGTERM)}]\n"
    )


def test_children_can_be_interrupted_however_pytest_was_started() -> None:
    assert output_with_ignored(signal.SIGINT, RESTORED, "as it is") == "False\n"
    assert output_with_ignored(signal.SIGINT, RESTORED, "restored") == "True\n"


def test_stop_signals_are_handled_only_within_the_block_and_an_ignored_one_never():
    code = """
import signal
from paceline.common.runtime.programs.process import on_stop_signals
with on_stop_signals(lambda number, _: print(signal.Signals(number).name)):
    signal.raise_signal(signal.SIGINT)
    signal.raise_signal(signal.SIGTERM)
print(signal.getsignal(signal.SIGTERM) is signal.SIG_DFL)
"""
    assert output_with_ignored(signal.SIGINT, code).split() == ["SIGTERM", "True"]
