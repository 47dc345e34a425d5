"""``python -m paceline.training.capture``, which ``paceline dataset capture`` runs."""

import signal
from collections.abc import Sequence
from functools import partial

from paceline.common.runtime.programs.command import EXIT_INTERRUPTED, log_line, report_error
from paceline.common.runtime.programs.process import on_stop_signals
from paceline.common.types.errors import PacelineError
from paceline.training.capture.options import command


def main(arguments: Sequence[str] | None = None) -> int:
    """Return the exit code: 0 on success, 1 on failure, 2 for invalid arguments, 130 if interrupted."""
    log = partial(log_line, "dataset capture")
    try:
        with on_stop_signals(signal.default_int_handler):
            options = command.run(arguments)
            from paceline.training.capture.job import run  # noqa: PLC0415  # imports torch, which --help does not need

            run(options, log)
    except (PacelineError, OSError) as error:
        return report_error(error)
    except KeyboardInterrupt:
        log("interrupted; finished work is saved, so run the same command to resume")
        return EXIT_INTERRUPTED
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
