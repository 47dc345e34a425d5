"""Runs the Prometheus binaries. The tests are skipped if they are not installed."""

from __future__ import annotations

import shutil
import subprocess

import pytest


def program(name: str) -> str:
    """Return the path of ``promtool`` or ``prometheus``, or skip the test."""
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"{name} is not installed (Debian: prometheus)")
    return path


def run_promtool(*arguments: str, stdin: str = "") -> None:
    """Run promtool, and fail the test with its output if it exits with an error."""
    result = subprocess.run(
        [program("promtool"), *arguments], input=stdin, check=False, capture_output=True, text=True, timeout=60
    )
    assert result.returncode == 0, result.stdout + result.stderr
