"""Builds the wheels of the SDK and of the server."""

import sys
from pathlib import Path

from bench.lib.machine import ROOT
from tests.acceptance.sdk.environments import run

SDK = ROOT / "clients/python"


def build_wheel(project: Path, folder: Path) -> Path:
    """A server's kernels become empty files: they take minutes to compile, and the run `wheel` tests them."""
    folder.mkdir()
    compiler = folder / "compiler"
    compiler.write_text('#!/bin/sh\nwhile [ $# -gt 1 ]; do shift; done\n: >"$1"\n')  # the target comes last
    compiler.chmod(0o755)
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, cwd=project, CXX=str(compiler))
    [wheel] = folder.glob("*.whl")
    return wheel
