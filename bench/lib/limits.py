"""Finds a figure's regression limit in ``bench/limits.yaml``, by the report, the figure's label and the processor."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import yaml

OTHER_PROCESSORS = "other"
_FILE = Path(__file__).parents[1] / "limits.yaml"

Entry = float | Mapping[str, float]  # one limit for all processors, or one for each


@dataclass(frozen=True, slots=True)
class Limits:
    by_pattern: Mapping[str, float]
    enforced: bool = True

    def find(self, label: str) -> float | None:
        return next((limit for pattern, limit in self.by_pattern.items() if fnmatchcase(label, pattern)), None)


_stack = [Limits({})]  # not a context variable, because compute threads judge figures too


@cache
def by_report() -> dict[str, dict[str, Entry]]:
    return dict(yaml.safe_load(_FILE.read_text(encoding="utf-8")))


def of_report(name: str, processor: str, *, enforced: bool = True) -> Limits:
    """Return the limits of a report on a processor, which is named as in ``bench.lib.processors``."""
    entries = by_report().get(name, {})
    return Limits({pattern: _on_processor(entry, processor) for pattern, entry in entries.items()}, enforced)


def _on_processor(entry: Entry, processor: str) -> float:
    if isinstance(entry, Mapping):
        return entry.get(processor, entry[OTHER_PROCESSORS])
    return entry


def current() -> Limits:
    return _stack[-1]


@contextmanager
def applying(limits: Limits) -> Iterator[None]:
    _stack.append(limits)
    try:
        yield
    finally:
        _stack.pop()
