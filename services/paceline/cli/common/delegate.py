"""Runs commands that need torch as separate programs, so that the CLI itself never imports it."""

import os
import sys
from collections.abc import Sequence
from typing import NoReturn

from paceline.common.runtime.programs.interpreter import module_command
from paceline.common.terminal.errors import require


def exec_module(module: str, arguments: Sequence[str], *, extra: str = "train") -> NoReturn:
    """Replace this process with ``python -m module arguments``, which then owns signals and the exit code."""
    require("torch", "transformers", extra=extra)
    os.execv(sys.executable, module_command(module, *arguments))  # noqa: S606
