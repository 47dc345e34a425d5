"""Runs tools, and the engine modules that need torch or transformers, in processes of their own."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from paceline.common.runtime.programs.interpreter import module_command
from paceline.common.types.errors import InvalidRequest, PacelineError, Unavailable

_EXIT_INVALID_MODEL = 3
_TOOL_TIMEOUT_S = 1800.0


class ToolFailed(Unavailable):
    """A tool ended with an error of its own, rather than by a signal or a timeout."""


def run_reader(module: str, source: Path | str, arguments: list[str]) -> None:
    """Run an engine module that needs transformers in a subprocess. The module must exit with ``exit_code``.

    Raises InvalidRequest if the model is invalid, and Unavailable for any other failure.
    """
    failure = f"cannot read {source}"
    done = _run(
        module_command("paceline.common.runtime.programs.short_lived", f"paceline.engine.{module}", *arguments), failure
    )
    if done.returncode == _EXIT_INVALID_MODEL:
        raise _refusal(source, _last_lines(done, 1))
    if done.returncode != 0:
        raise Unavailable(f"{failure}\n{_last_lines(done)}")


def _refusal(source: Path | str, message: str) -> InvalidRequest:
    """Name the model once, in front of the reader's own message, which includes the remedy."""
    reason, _, hint = message.removeprefix("model: ").partition("; ")
    problem = reason if str(source) in reason else f"{source} cannot be loaded: {reason}"
    return InvalidRequest("model", got=str(source), problem=problem, hint=hint)


def exit_code(read: Callable[[], object]) -> int:
    """Call ``read`` and return the exit code for ``run_reader``. An error becomes the last line on stderr."""
    try:
        read()
    except Exception as error:  # noqa: BLE001  # libraries may raise anything over a broken file
        message = str(error) if isinstance(error, PacelineError) else f"{type(error).__name__}: {error}"
        sys.stderr.write("\n" + " ".join(message.split()) + "\n")  # the first newline ends any progress bar
        return _EXIT_INVALID_MODEL
    return 0


def run_tool(command: list[str], failure: str) -> None:
    """Run a command with a timeout. Raises Unavailable with the end of its output if it fails."""
    done = _run(command, failure)
    if done.returncode != 0:
        kind = ToolFailed if done.returncode > 0 else Unavailable
        raise kind(f"{failure}\n{_last_lines(done)}")


def _run(command: list[str], failure: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(  # noqa: S603  # fixed commands, arguments are paths
            command, capture_output=True, text=True, timeout=_TOOL_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise Unavailable(f"{failure} (gave up after {_TOOL_TIMEOUT_S:.0f} s)") from error


def _last_lines(done: subprocess.CompletedProcess[str], lines: int = 8) -> str:
    return "\n".join((done.stderr or done.stdout).strip().splitlines()[-lines:])
