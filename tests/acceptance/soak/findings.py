"""A bar that allows no finding, and the findings in logs."""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from bench.lib import stats
from tests.acceptance.chaos.workload import MAX_FAILURES_PRINTED

_BUG = re.compile(r"^.*(?:Traceback|internal error|never retrieved|never awaited).*$", re.MULTILINE)


def bugs_in(logs: Iterable[Path]) -> Iterator[str]:
    return (f"{log.name}: {line}" for log in logs for line in _BUG.findall(log.read_text(errors="replace")))


def check_none(description: str, findings: Iterable[object]) -> bool:
    found = list(findings)
    for finding in found[:MAX_FAILURES_PRINTED]:
        print(f"  {finding}")
    return stats.bars({f"no {description}: {len(found)}": not found})
