"""Writes the JSON report of an evaluation without losing its baseline."""

import itertools
import json
import os
import stat
from pathlib import Path
from typing import Any

from paceline.common.files.output_kinds import EVALUATION_REPORT
from paceline.common.files.outputs import write_output


def write_report(record: dict[str, Any], path: Path, baseline: Path | None, *, passed: bool) -> Path:
    """Write a report and return its path. Only a run that passed replaces the baseline; any other goes beside it."""
    content = (json.dumps(record, ensure_ascii=False, indent=1) + "\n").encode(errors="backslashreplace")
    is_baseline = baseline is not None and path.is_file() and baseline.is_file() and path.samefile(baseline)
    shared_mode = stat.S_IMODE(path.stat().st_mode) if is_baseline and passed else None
    if is_baseline and not passed:
        names = (path.with_stem(f"{path.stem}.failed-{number}") for number in itertools.count(1))
        path = next(name for name in names if not os.path.lexists(name))
    write_output("--json", path, EVALUATION_REPORT, content)
    if shared_mode is not None:  # whoever could read the baseline still needs it
        path.chmod(shared_mode)
    return path
