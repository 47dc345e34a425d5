"""Lists the goals that the stored reports missed."""

import re
from pathlib import Path

from bench.catalogue import RESULTS

_MISSED = re.compile(r"^bar: (.*) MISSED", re.MULTILINE)


def missed_goals(folder: Path = RESULTS) -> list[str]:
    """Return a line for each report that missed a goal, followed by those goals with their figures."""
    lines = []
    for report in sorted(folder.glob("*.txt")):
        goals = _MISSED.findall(report.read_text(encoding="utf-8"))
        if goals:
            lines.append(f"  {report.name}")
            lines.extend(f"    {goal}" for goal in goals)
    return lines
