"""``python -m paceline.evaluation.advisor``, which ``paceline advise`` runs."""

import json
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import click

from paceline.common.files import output_kinds
from paceline.common.files.outputs import FileKind, write_output
from paceline.common.runtime.machine.heap import loading
from paceline.common.runtime.threads.compute import limit_openmp_spinning
from paceline.common.terminal.errors import Failure, exit_code_of, handle_cli_errors
from paceline.common.terminal.internal_errors import report_internal_errors
from paceline.common.terminal.progress import percent_progress
from paceline.common.terminal.table import printable
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader import cache_folder
from paceline.evaluation.advisor.advice import Advice
from paceline.evaluation.advisor.emit import SYSTEMS
from paceline.evaluation.advisor.options import Options, command
from paceline.evaluation.advisor.progress import RunProgress
from paceline.evaluation.advisor.recommendation import settings_for
from paceline.evaluation.advisor.report.html import render_html
from paceline.evaluation.advisor.report.terminal import render_text
from paceline.evaluation.advisor.store import open_store

STORE_FILE = "advise.sqlite3"


def run(options: Options) -> None:
    try:
        advice = _advise(options)
    except KeyboardInterrupt:
        _log("interrupted; run the same command again to resume" if options.resume else "interrupted")
        raise
    click.echo(render_text(advice), err=options.emit is not None)
    settings = {system: settings_for(system, advice) for system in SYSTEMS}
    record = asdict(advice) | {"settings": {system: asdict(emitted) for system, emitted in settings.items()}}
    problems = []
    if options.json_file is not None:
        problems += _write("--json", options.json_file, output_kinds.ADVICE_REPORT, json.dumps(record, indent=1) + "\n")
    if options.html_file is not None:
        problems += _write("--html", options.html_file, output_kinds.ADVICE_PAGE, render_html(advice))
    if options.emit is not None:
        click.echo(settings[options.emit].text.rstrip("\n"))
        if not settings[options.emit].supported:
            problems.append(f"{options.emit} lacks what is recommended; the output's comments say what it has instead")
    if problems:
        raise Failure("; ".join(problems))


def _advise(options: Options) -> Advice:
    limit_openmp_spinning()  # as in the workers, whose steps are being predicted
    with loading():  # importing torch takes seconds
        from paceline.evaluation.advisor.inputs import prepare_job  # noqa: PLC0415
        from paceline.evaluation.advisor.run import advise  # noqa: PLC0415

    with percent_progress() as show:
        progress = RunProgress(_log, show)
        job = prepare_job(options, progress)
        with open_store(cache_folder.cache_root() / STORE_FILE if options.resume else None, progress.note) as store:
            return advise(job, store, progress)


def _log(line: str) -> None:
    sys.stderr.write(printable(line) + "\n")  # through sys.stderr, which the progress bar redirects


def _write(option: str, path: Path, kind: FileKind, text: str) -> list[str]:
    """Return the problem, if any, so that one failure does not cost the other outputs."""
    try:
        write_output(option, path, kind, text.encode(errors="backslashreplace"))
    except InvalidRequest as error:
        return [str(error)]
    except OSError as error:
        return [f"cannot write {path}: {error.strerror}"]
    _log(f"wrote {path}")
    return []


def main(argv: Sequence[str] | None = None) -> int:
    return exit_code_of(handle_cli_errors(lambda: run(command.run(argv))))


if __name__ == "__main__":
    report_internal_errors()
    raise SystemExit(main())
