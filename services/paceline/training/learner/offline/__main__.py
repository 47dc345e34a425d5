"""``python -m paceline.training.learner.offline``, which ``paceline adapt`` runs."""

import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import click

from paceline.common.runtime.machine.heap import loading
from paceline.common.runtime.programs.process import on_stop_signals
from paceline.common.runtime.threads.compute import limit_openmp_spinning
from paceline.common.terminal.errors import exit_code_of, handle_cli_errors
from paceline.common.terminal.internal_errors import report_internal_errors
from paceline.common.terminal.table import printable
from paceline.training.learner.offline.options import Options, command

# No service shares the cores, and a thread that sleeps between torch's operations is slow to wake in a virtual machine.
_SPIN_COUNT = 50_000


def run(options: Options) -> None:
    limit_openmp_spinning(_SPIN_COUNT)
    with loading():  # importing torch takes seconds
        from paceline.training.learner.offline.job import adapt  # noqa: PLC0415
        from paceline.training.learner.offline.progress import AdaptProgress  # noqa: PLC0415

    with AdaptProgress() as progress, on_stop_signals(signal.default_int_handler):
        try:
            outcome = adapt(options, progress, _deferred_signals)
        except KeyboardInterrupt:
            progress.log("interrupted; run the same command again to resume")
            raise
    for line in outcome.lines():
        click.echo(printable(line))


@contextmanager
def _deferred_signals() -> Iterator[threading.Event]:
    """Within the block, Ctrl-C and SIGTERM only set the event, so that the answers in progress can be stored."""
    received = threading.Event()
    with on_stop_signals(lambda *_: received.set()):
        yield received


def main(argv: Sequence[str] | None = None) -> int:
    return exit_code_of(handle_cli_errors(lambda: run(command.run(argv))))


if __name__ == "__main__":
    report_internal_errors()
    raise SystemExit(main())
