"""Builds the command lines of Python child processes.

``python -m`` searches the working directory first, so a user's ``secrets.py`` would run in place of the real module.
Children keep that directory, for relative paths, and PYTHONPATH, with which users add modules on purpose.
"""

import sys


def module_arguments(module: str) -> tuple[str, ...]:
    """Return the interpreter's arguments that run a module without importing from the working directory."""
    return "-P", "-m", module


def module_command(module: str, *arguments: str) -> list[str]:
    """Return the command line that runs a module with this interpreter."""
    return [sys.executable, *module_arguments(module), *arguments]
