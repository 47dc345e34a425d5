"""Unpacks released source from the git history."""

import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from bench.lib.machine import ROOT


def unpack_release(commit: str, paths: Sequence[str], folder: Path) -> None:
    git = ["git", "-C", str(ROOT)]
    exists = [*git, "cat-file", "-e", f"{commit}^{{commit}}"]
    if not shutil.which("git") or subprocess.run(exists, check=False, capture_output=True).returncode:
        pytest.skip(f"release {commit} is not in this checkout's git history; try `git fetch --unshallow`")
    archive = subprocess.run([*git, "archive", commit, *paths], check=True, capture_output=True).stdout
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive, check=True)
