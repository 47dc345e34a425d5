"""Metrics as text, the way Prometheus reads them (text format 0.0.4): under our own names, and under vLLM's."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from paceline.telemetry.metrics import VLLM, Alias, Kind, Metric
from paceline.telemetry.series import Totals

Labels = Mapping[str, str]
_SAMPLE = re.compile(
    r"(?P<name>[\w:]+)(?:\{(?P<labels>.*)\})? (?P<value>[-+]?(?:\d+\.?\d*(?:e[-+]?\d+)?|inf|nan))", re.IGNORECASE
)
_LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


def samples(text: str) -> Iterator[tuple[str, dict[str, str], float]]:
    """Name, labels and value of each line of an exposition that has them."""
    for found in filter(None, map(_SAMPLE.fullmatch, text.splitlines())):
        yield found["name"], dict(_LABEL.findall(found["labels"] or "")), float(found["value"])


def exposition(metrics: Iterable[Metric], totals: Totals) -> str:
    """Metrics and all their series. One that has none yet is told of all the same."""
    series: dict[str, list[tuple[tuple[str, ...], Sequence[float]]]] = {}
    for (name, values), numbers in sorted(totals.items()):
        series.setdefault(name, []).append((values, numbers))
    lines: list[str] = []
    for metric in metrics:
        lines += _head(metric.name, metric)
        for values, numbers in series.get(metric.name, ()):
            lines += _samples(metric.name, metric, dict(zip(metric.labels, values, strict=True)), numbers)
    return "\n".join([*lines, ""])


def vllm_exposition(totals: Totals, model: str) -> str:
    """The same totals under vLLM's names.

    Args:
        model: whose series those are that don't say.
    """
    lines: list[str] = []
    for alias in VLLM:
        lines += _head(alias.name, alias.metric)
        for labels, numbers in _renamed(alias, totals, model).items():
            lines += _samples(alias.name, alias.metric, dict(labels), numbers)
    return "\n".join([*lines, ""])


def _renamed(alias: Alias, totals: Totals, model: str) -> dict[tuple[tuple[str, str], ...], Sequence[float]]:
    found: dict[tuple[tuple[str, str], ...], Sequence[float]] = {}
    for (name, values), numbers in sorted(totals.items()):
        if name != alias.metric.name:
            continue
        ours = dict(zip(alias.metric.labels, values, strict=True))
        if any(ours[label] not in allowed for label, allowed in alias.only.items()):
            continue
        theirs = {"model_name": ours.get("model") or model} | {new: ours[old] for old, new in alias.labels.items()}
        key = tuple(theirs.items())
        before = found.get(key)
        found[key] = numbers if before is None else [a + b for a, b in zip(before, numbers, strict=True)]
    return found


def _head(name: str, metric: Metric) -> tuple[str, str]:
    return f"# HELP {name} {_escaped(metric.meaning)}", f"# TYPE {name} {metric.kind.value}"


def _samples(name: str, metric: Metric, labels: Labels, numbers: Sequence[float]) -> Iterator[str]:
    if metric.kind is not Kind.HISTOGRAM:
        yield f"{name}{_braced(labels)} {numbers[0]!r}"
        return
    *buckets, total = numbers
    counts = list(itertools.accumulate(buckets))
    for bound, count in zip((*map(str, map(float, metric.bounds)), "+Inf"), counts, strict=True):
        yield f"{name}_bucket{_braced({**labels, 'le': bound})} {count!r}"
    yield f"{name}_sum{_braced(labels)} {total!r}"
    yield f"{name}_count{_braced(labels)} {counts[-1]!r}"


def _braced(labels: Labels) -> str:
    if not labels:
        return ""
    quoted = (f'{name}="{_escaped(value, quote=True)}"' for name, value in labels.items())
    return "{" + ",".join(quoted) + "}"


def _escaped(text: str, *, quote: bool = False) -> str:
    text = text.replace("\\", "\\\\").replace("\n", "\\n")
    return text.replace('"', '\\"') if quote else text
