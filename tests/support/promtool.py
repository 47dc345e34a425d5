"""Runs promtool, which checks metrics and alert rules."""

import subprocess

from tests.support.installed import program
from tests.support.waiting import PATIENCE_S


def run_promtool(*arguments: str, stdin: str = "") -> None:
    """Run promtool, and fail the test with its output if it exits with an error."""
    result = subprocess.run(
        [program("promtool"), *arguments], input=stdin, check=False, capture_output=True, text=True, timeout=PATIENCE_S
    )
    assert result.returncode == 0, result.stdout + result.stderr
