"""Argument parsing, logging and exit handling shared by the services' ``python -m`` entry points."""

import logging
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

import click

from paceline.common.config.base import StrictConfig
from paceline.common.config.loading import field_help
from paceline.common.config.variables import misspelt_variables
from paceline.common.runtime.programs import process
from paceline.common.runtime.programs.arguments import Command
from paceline.common.runtime.programs.key_log import ignore_unwritable_key_log
from paceline.common.runtime.rate_limited_log import ErrorRateLimitFilter
from paceline.common.types.errors import InvalidRequest

Progress = Callable[[str], None]  # receives one progress line

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_RETRY = 75  # EX_TEMPFAIL: a supervisor may restart the process
EXIT_INTERRUPTED = 130  # 128 + SIGINT
_LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


@dataclass(frozen=True, slots=True)
class ServiceOptions:
    """A service's parsed command line. ``config`` and ``overrides`` are the arguments of ``config.loading.load``."""

    config: str | None
    overrides: Sequence[str]
    parent_pid: int | None
    ports_held: bool


def _service_options(overrides: Sequence[str], *, insecure: bool = False, **options: Any) -> ServiceOptions:
    return ServiceOptions(overrides=("insecure=true", *overrides) if insecure else overrides, **options)


def service_command(service: str, description: str, kind: type[StrictConfig]) -> Command:
    """Build ``python -m paceline.SERVICE`` for the configuration schema ``kind``. It returns ServiceOptions."""
    params: list[click.Parameter] = [
        click.Option(["--config"], metavar="FILE", help="YAML file with the configuration fields listed below."),
        click.Option(
            ["--set", "overrides"],
            metavar="KEY=VALUE",
            multiple=True,
            help="Override one field by its dotted name. May be repeated.",
        ),
        click.Option(["--parent-pid"], type=int, metavar="PID", help="Exit when this parent process exits."),
        click.Option(["--ports-held"], is_flag=True, help="Bind to ports that the parent process has reserved."),
    ]
    if "insecure" in kind.model_fields:
        params.append(click.Option(["--insecure"], is_flag=True, help="Same as --set insecure=true."))
    return Command(
        f"python -m paceline.{service}",
        params=params,
        callback=_service_options,
        help=description,
        epilog="Configuration fields:\n\n" + field_help(kind),
    )


def init_service(
    service: str,
    description: str,
    kind: type[StrictConfig],
    arguments: Sequence[str] | None,
    *,
    level: int = logging.INFO,
    log_format: str = _LOG_FORMAT,
) -> ServiceOptions:
    """Parse arguments, set up logging, and arrange to exit with the parent if ``--parent-pid`` is given."""
    process.exit_on_sigterm_as_pid_1()
    ignore_unwritable_key_log()
    options: ServiceOptions = service_command(service, description, kind).run(arguments)
    set_up_logging(level, log_format)
    for warning in misspelt_variables(os.environ):
        logging.getLogger("paceline").warning(warning)
    if options.parent_pid:
        process.follow_parent(options.parent_pid)
    return options


def set_up_logging(level: int = logging.INFO, log_format: str = _LOG_FORMAT) -> None:
    handler = logging.StreamHandler()
    handler.addFilter(ErrorRateLimitFilter())
    logging.basicConfig(level=level, handlers=[handler], format=log_format)


def report_error(error: Exception) -> int:
    """Print the error that ends a command, and return the exit code for it."""
    click.echo(f"Error: {error}", err=True)
    return EXIT_USAGE if isinstance(error, InvalidRequest) else EXIT_FAILED


def log_line(service: str, line: str) -> None:
    with suppress(OSError):  # the log's disk may be full
        sys.stderr.write(f"paceline {service}: {line}\n")
        sys.stderr.flush()


def exit_now(code: int) -> NoReturn:
    """Exit immediately, so that a thread stuck in an engine or in Ray cannot block the exit."""
    logging.shutdown()
    with suppress(OSError):
        sys.stdout.flush()
    os._exit(code)
