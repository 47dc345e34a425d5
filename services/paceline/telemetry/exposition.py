"""Rendering and parsing of the Prometheus text format (0.0.4), both done by prometheus-client."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate

from prometheus_client import core, generate_latest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

from paceline.telemetry.metrics import METRICS, VLLM_ALIASES, Kind, Metric
from paceline.telemetry.registry import SeriesKey, Totals


@dataclass
class _TotalsCollector(Collector):
    metrics: Iterable[Metric]
    totals: Totals

    def collect(self) -> Iterator[core.Metric]:
        series = sorted(self.totals.items())
        for metric in self.metrics:
            rows = [(labels, values) for (name, labels), values in series if name == metric.name]
            if metric.kind is Kind.HISTOGRAM:
                histogram = core.HistogramMetricFamily(metric.name, metric.help, labels=metric.labels)
                bounds = [*(str(float(bound)) for bound in metric.buckets), "+Inf"]
                for labels, (*counts, total) in rows:
                    histogram.add_metric(labels, list(zip(bounds, accumulate(counts), strict=True)), total)
                yield histogram
            else:
                family = core.CounterMetricFamily if metric.kind is Kind.COUNTER else core.GaugeMetricFamily
                scalar = family(metric.name, metric.help, labels=metric.labels)
                for labels, (value,) in rows:
                    scalar.add_metric(labels, value)
                yield scalar


def render(service: str, totals: Totals) -> str:
    """Render a service's metrics. A metric without series still gets its HELP and TYPE lines."""
    metrics = [metric for metric in METRICS.values() if service in metric.services]
    return generate_latest(_TotalsCollector(metrics, totals)).decode()


def render_vllm(totals: Totals, default_model: str) -> str:
    """Render a router's totals under vLLM's names. Series without a model label are attributed to ``default_model``."""
    renamed: dict[SeriesKey, Sequence[float]] = {}
    for alias in VLLM_ALIASES:
        for (name, label_values), values in totals.items():
            if name != alias.source.name:
                continue
            labels = dict(zip(alias.source.labels, label_values, strict=True))
            if all(labels[label] in allowed for label, allowed in alias.only.items()):
                key = alias.name, (labels.get("model") or default_model, *(labels[label] for label in alias.labels))
                renamed[key] = list(map(sum, zip(renamed[key], values, strict=True))) if key in renamed else values
    return generate_latest(_TotalsCollector([alias.as_metric() for alias in VLLM_ALIASES], renamed)).decode()


def parse_samples(text: str) -> Iterator[tuple[str, dict[str, str], float]]:
    """Yield the name, labels and value of every sample. Lines are parsed one by one, to skip malformed ones."""
    for line in text.split("\n"):
        with suppress(ValueError, IndexError, OverflowError):
            for family in text_string_to_metric_families(line):
                yield from ((sample.name, sample.labels, float(sample.value)) for sample in family.samples)
