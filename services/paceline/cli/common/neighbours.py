"""What a router reports about its trace collector and its autoscaler."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from paceline.cli.common.router_http import RouterHttp
from paceline.common.terminal.errors import Failure
from paceline.telemetry import metrics
from paceline.telemetry.export_status import ExportStatus
from paceline.telemetry.exposition import parse_samples

NEIGHBOURS_PATH = "/internal/neighbours"
CHECK_ALLOWANCE_S = 30.0  # the router waits for a silent collector as long as an export would
STALE_DECISION_S = 60.0


def read_neighbours(web: RouterHttp) -> dict[str, Any] | None:
    """Return None if the router is unreachable or of an earlier release, or the key is not an admin's."""
    try:
        neighbours = replace(web, timeout_s=web.timeout_s + CHECK_ALLOWANCE_S).get_json(NEIGHBOURS_PATH)
    except Failure:
        return None
    match neighbours:
        case {"traces": {"destination": str(destination), "problem": str()}}:
            return dict(neighbours, lost_spans=_lost_spans(web) if destination else 0)
    return None


def _lost_spans(web: RouterHttp) -> int:
    """Only the metrics cover all replicas."""
    try:
        samples = parse_samples(web.get_text("/metrics"))
    except Failure:  # they may be turned off
        return 0
    return round(sum(value for name, _, value in samples if name == metrics.LOST_SPANS.name))


def export_status(neighbours: Mapping[str, Any]) -> ExportStatus:
    return ExportStatus(neighbours["traces"]["destination"], neighbours["traces"]["problem"])


def describe_traces(neighbours: Mapping[str, Any]) -> str:
    lost = neighbours["lost_spans"]
    return f"{export_status(neighbours)}{f'; {lost:,} spans lost so far' if lost else ''}"


def neighbour_lines(neighbours: Mapping[str, Any]) -> Iterator[str]:
    match neighbours.get("autoscaler"):
        case {"summary": summary, "age_s": age_s}:
            age = f"; decided {age_s:.0f} s ago" if age_s > STALE_DECISION_S else ""
            yield f"autoscaler: {summary}{age}"
        case {"problem": problem}:
            yield f"autoscaler: UNREACHABLE at {problem}; check it and router.autoscaler_url"
        case {}:
            yield "autoscaler: no decision yet"
    yield f"traces: {describe_traces(neighbours)}"
