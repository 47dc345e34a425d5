"""``python -m paceline.training.capture``, which is what ``paceline dataset capture`` runs."""

from __future__ import annotations

import signal
import sys
from collections.abc import Sequence
from typing import NoReturn

from paceline.runtime.command import EXIT_FAILED, EXIT_USAGE
from paceline.runtime.compute import limit_openmp_spinning
from paceline.training.capture import options
from paceline.types.errors import InvalidRequest, PacelineError

INTERRUPTED = 130


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code: 0, 1 if it failed, 2 if it was asked something wrong, 130 if it was interrupted."""
    before = signal.signal(signal.SIGTERM, _interrupt)
    try:
        asked = options.parse(arguments)
        limit_openmp_spinning()
        from paceline.training.capture.job import run  # noqa: PLC0415  # torch, which --help needs not

        run(asked, _say)
    except InvalidRequest as error:
        sys.stderr.write(f"Error: {error}\n")
        return EXIT_USAGE
    except (PacelineError, OSError) as error:
        sys.stderr.write(f"Error: {error}\n")
        return EXIT_FAILED
    except KeyboardInterrupt:
        _say("interrupted; nothing finished is lost, the same command goes on")
        return INTERRUPTED
    finally:
        signal.signal(signal.SIGTERM, before)
    return 0


def _interrupt(number: int, frame: object) -> NoReturn:
    raise KeyboardInterrupt


def _say(line: str) -> None:
    sys.stderr.write(f"paceline dataset capture: {line}\n")
    sys.stderr.flush()


if __name__ == "__main__":
    raise SystemExit(main())
