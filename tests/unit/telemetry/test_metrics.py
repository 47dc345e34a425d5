"""Metric definitions, their text format, and the queries that use them: the dashboard and the alerts."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from paceline.telemetry.exposition import parse_samples, render
from paceline.telemetry.metrics import METRICS, PROMPT_TOKENS, VLLM_ALIASES, Kind, all_metrics

from tests.support.promtool import run_promtool

DEPLOY = Path(__file__).parents[3] / "deploy"
DASHBOARD, ALERTS = DEPLOY / "grafana" / "paceline.json", DEPLOY / "prometheus" / "alerts.yaml"
HISTOGRAM_SUFFIXES = {"_bucket": {"le"}, "_sum": set[str](), "_count": set[str]()}
SCRAPED = {"job", "instance", "namespace", "app_kubernetes_io_instance"}  # labels that Prometheus adds

_QUOTED = re.compile(r'"[^"]*"')
_NAME = re.compile(r"\b(?:paceline|vllm)\w+(?:\{([^}]*)\})?")
_GROUPED = re.compile(r"\b(?:by|without) \(([^)]*)\)")
_MATCHED = re.compile(r"(\w+)\s*(?:=~|!~|!=|=)")


def dashboard() -> list[str]:
    panels = json.loads(DASHBOARD.read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel.get("targets", ())]


def alerts() -> list[dict[str, Any]]:
    return [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]


def labels_of(name: str) -> set[str]:
    """Return the labels of a sample name. Raises KeyError if no metric has that name."""
    for part, extra_labels in HISTOGRAM_SUFFIXES.items():
        metric = METRICS.get(name.removesuffix(part))
        if name.endswith(part) and metric is not None and metric.kind is Kind.HISTOGRAM:
            return {*metric.labels, *extra_labels}
    assert METRICS[name].kind is not Kind.HISTOGRAM, f"{name} has only _bucket, _sum and _count"
    return set(METRICS[name].labels)


def query_errors(query: str) -> Iterator[str]:
    """Report unknown metric names and labels in a query."""
    plain, known = _QUOTED.sub('""', query), set(SCRAPED)
    for found in _NAME.finditer(plain):
        name = found[0].partition("{")[0]
        try:
            labels = labels_of(name) | SCRAPED
        except KeyError, AssertionError:
            yield f"no metric {name}"
            continue
        known |= labels
        yield from (f"{name} has no label {label}" for label in _MATCHED.findall(found[1] or "") if label not in labels)
    for labels_text in _GROUPED.findall(plain):
        yield from (f"nothing has a label {label}" for label in labels_text.split(", ") if label not in known)


def test_definitions_follow_prometheus_conventions() -> None:
    for metric in METRICS.values():
        assert (metric.kind is Kind.COUNTER) == metric.name.endswith("_total"), metric.name
        assert (metric.kind is Kind.HISTOGRAM) == bool(metric.buckets), metric.name
        assert metric.buckets == tuple(sorted(set(metric.buckets))), metric.name
        assert metric.help.endswith("."), metric.name


def test_the_dashboard_and_alerts_use_only_existing_metrics() -> None:
    queries = [*dashboard(), *(rule["expr"] for rule in alerts())]
    assert len(queries) > 40
    assert not {query: wrong for query in queries if (wrong := list(query_errors(query)))}


def test_a_mistake_in_a_query_is_found() -> None:
    assert list(query_errors('sum by (side, nobody) (paceline_links{stat="up"}) / paceline_link')) == [
        "paceline_links has no label stat",
        "no metric paceline_link",
        "nothing has a label nobody",
    ]
    assert list(query_errors("rate(paceline_step_seconds[5m])")) == ["no metric paceline_step_seconds"]


def test_the_dashboard_shows_every_metric_of_the_router() -> None:
    shown = " ".join(dashboard())
    left_out = {"paceline_build_info", "paceline_prompt_tokens_total", "paceline_link_bytes_total"}
    assert {name for name, metric in METRICS.items() if "router" in metric.services and name not in shown} == left_out


def test_the_dashboards_filters_reach_every_query() -> None:
    for query in dashboard():
        selectors = [found[0] for found in _NAME.finditer(query)]
        # A ratio would be wrong if only one of its sides were filtered.
        is_per_model = all("model" in labels_of(selector.partition("{")[0]) for selector in selectors)
        for selector in selectors:
            assert 'namespace=~"$namespace", app_kubernetes_io_instance=~"$release"' in selector
            assert ('model=~"$model"' in selector) == is_per_model, query


def test_alerts_say_what_to_do() -> None:
    for rule in alerts():
        assert rule["labels"]["severity"] in {"page", "ticket"}, rule
        assert rule["annotations"].keys() == {"summary", "action"}, rule


def test_vllm_aliases_use_existing_labels() -> None:
    for alias in VLLM_ALIASES:
        assert {*alias.labels, *alias.only} <= set(alias.source.labels), alias.name


def test_the_catalogue_describes_every_metric_once() -> None:
    listed = [metric for group in all_metrics().values() for metric in group]
    assert len({metric.name for metric in listed}) == len(listed) > len(METRICS) + len(VLLM_ALIASES)
    assert all(metric.help.endswith(".") and metric.services for metric in listed)


def test_label_values_survive_rendering_and_parsing() -> None:
    model = 'a "model",\\ {with}\nτ'
    text = render("router", {(PROMPT_TOKENS.name, (model,)): [123456789.0]})
    assert list(parse_samples(text)) == [(PROMPT_TOKENS.name, {"model": model}, 123456789.0)]


@pytest.mark.parametrize("line", ["<html>", "b", "b x", 'b{c="d} 1', "b{c} 1", "{} 1", "# TYPE b", "b " + "9" * 400])
def test_a_malformed_line_is_skipped(line: str) -> None:
    assert list(parse_samples(f"a 1\n{line}\nc 2\n")) == [("a", {}, 1), ("c", {}, 2)]


def test_promtool_accepts_the_rules_and_queries(tmp_path: Path) -> None:
    run_promtool("check", "config", str(DEPLOY / "prometheus" / "prometheus.yaml"))  # the alerts, too
    rules = [
        {"record": f"query:{number}", "expr": query.replace("$__rate_interval", "5m")}
        for number, query in enumerate(dashboard())
    ]
    file = tmp_path / "queries.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "queries", "rules": rules}]}))
    run_promtool("check", "rules", str(file))
    run_promtool("test", "rules", str(Path(__file__).with_name("alerts_fire.yaml")))
