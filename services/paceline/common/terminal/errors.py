"""CLI error reporting: a one-line message, a log excerpt where there is one, and an exit code."""

import contextlib
import errno
import functools
import sys
from collections.abc import Callable, Iterator
from importlib.util import find_spec

import click
from paceline_client import InvalidRequestError, UnavailableError
from paceline_client import PacelineError as ClientError

from paceline.common.terminal.table import printable
from paceline.common.types.errors import Described, InvalidRequest, PacelineError, StartFailed

FAILED = 1
BAD_INPUT = 2
REGRESSED = 3
INTERRUPTED = 130

_DISK_FULL_HINT = "free disk space, or choose a folder on another disk: PACELINE_HOME for models, TMPDIR for logs"
_NOT_WRITABLE_HINT = "choose a writable folder: PACELINE_HOME for models, TMPDIR for logs"
_ERRNO_HINTS = {
    errno.ENOSPC: _DISK_FULL_HINT,
    errno.EDQUOT: _DISK_FULL_HINT,
    errno.EACCES: _NOT_WRITABLE_HINT,
    errno.EPERM: _NOT_WRITABLE_HINT,
    errno.EROFS: _NOT_WRITABLE_HINT,
    errno.ENOTDIR: _NOT_WRITABLE_HINT,
}


class _EscapedError(click.ClickException):
    """Messages can quote a server or a model, so their control characters are escaped."""

    def format_message(self) -> str:
        return printable(click.unstyle(self.message), "\n\t")


class Failure(_EscapedError):
    """An operation failed (exit code 1)."""

    exit_code = FAILED


class BadInput(_EscapedError):
    """The user's input is invalid (exit code 2)."""

    exit_code = BAD_INPUT


class Regression(_EscapedError):
    """A run finished, but its results are worse than its baseline's (exit code 3)."""

    exit_code = REGRESSED


def exit_code_of(command: Callable[[], object]) -> int:
    """Run a command and show its error. Returns 0 on success, 1 on failure and 2 for invalid input."""
    try:
        command()
    except click.ClickException as error:
        error.show()
        return error.exit_code
    return 0


def handle_cli_errors[**P, T](command: Callable[P, T]) -> Callable[P, T]:
    """Convert errors that the user can act on to a message and an exit code. Any other exception is a bug."""

    @functools.wraps(command)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return command(*args, **kwargs)
        except (InvalidRequest, InvalidRequestError) as error:
            raise BadInput(str(error)) from error
        except StartFailed as error:
            raise (BadInput if error.returncode == BAD_INPUT else Failure)(str(error)) from error
        except UnavailableError as error:
            advice = "check the address, or start a cluster with `paceline serve`"
            raise Failure(router_tls_problem(error) or f"{error}; {advice}") from error
        except (PacelineError, ClientError) as error:
            raise Failure(str(error)) from error
        except KeyboardInterrupt:
            sys.exit(INTERRUPTED)
        except BrokenPipeError:
            raise  # click exits quietly when a reader such as `head` closes the pipe
        except OSError as error:
            raise Failure(_format_os_error(error)) from error

    return run


def router_tls_problem(error: ClientError) -> str:
    """Add a remedy to an SDK error that may be due to the router's ``ingress_tls``; else return an empty string."""
    return f"{error}; check --ca-file, --cert-file and --key-file" if "TLS" in str(error) else ""


def _format_os_error(error: OSError) -> str:
    where = f"{error.filename}: " if error.filename else ""
    hint = _ERRNO_HINTS.get(error.errno or 0)
    return f"{where}{error.strerror or error}{f'; {hint}' if hint else ''}"


def require(*packages: str, extra: str) -> None:
    """Raise Failure, naming the extra to install, if a package is missing. Does not import the packages."""
    missing = [name for name in packages if find_spec(name) is None]
    if missing:
        raise Failure(f"missing {', '.join(missing)}; in the Paceline checkout, run pip install '.[{extra}]'")


@contextlib.contextmanager
def reading(source: str) -> Iterator[None]:
    """Convert a UnicodeDecodeError in the block to an InvalidRequest that names ``source``."""
    try:
        yield
    except UnicodeDecodeError as error:
        got = Described(f"byte 0x{error.object[error.start]:02x} at position {error.start}")
        expected = f"text in {error.encoding.upper()}"
        raise InvalidRequest(source, expected=expected, got=got, hint="convert the input with iconv") from error
