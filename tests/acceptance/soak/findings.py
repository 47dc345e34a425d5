"""A bar that allows no finding."""

from __future__ import annotations

from collections.abc import Iterable

from bench.lib import stats
from tests.acceptance.chaos.workload import MAX_FAILURES_PRINTED


def check_none(description: str, findings: Iterable[object]) -> bool:
    found = list(findings)
    for finding in found[:MAX_FAILURES_PRINTED]:
        print(f"  {finding}")
    return stats.bars({f"no {description}: {len(found)}": not found})
