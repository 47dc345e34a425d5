"""Finds a figure's regression limit in ``bench/limits.yaml``, by the report being written and the figure's label."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import yaml

_FILE = Path(__file__).parents[1] / "limits.yaml"


@dataclass(frozen=True, slots=True)
class Limits:
    by_pattern: Mapping[str, float]
    enforced: bool = True

    def find(self, label: str) -> float | None:
        return next((limit for pattern, limit in self.by_pattern.items() if fnmatchcase(label, pattern)), None)


_stack = [Limits({})]  # not a context variable, because compute threads judge figures too


@cache
def by_report() -> dict[str, dict[str, float]]:
    return dict(yaml.safe_load(_FILE.read_text(encoding="utf-8")))


def current() -> Limits:
    return _stack[-1]


@contextmanager
def applying(limits: Limits) -> Iterator[None]:
    _stack.append(limits)
    try:
        yield
    finally:
        _stack.pop()
