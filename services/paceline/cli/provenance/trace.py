"""``paceline trace``. Uses the Jaeger UI's internal API, because ``/api/v3`` cannot search by tag."""

from __future__ import annotations

import json
import re
import time
from typing import Any

import click
import httpx

from paceline.cli.errors import Failure, handle_cli_errors
from paceline.cli.provenance import render
from paceline.cli.terminal.table import table
from paceline.telemetry import names

TIMEOUT_S = 30.0
COLUMNS = ("index", "id", "model", "source", "verifier", "drafter", "round")
_ARRAYS = (
    names.COMMITTED_POSITIONS,
    names.COMMITTED_IDS,
    names.COMMITTED_MODEL_IDS,
    names.COMMITTED_SOURCES,
    names.COMMITTED_VERIFIER_IDS,
)


@click.command("trace")
@click.argument("lookup_id", metavar="REQUEST_ID|TRACE_ID")
@click.option("--jaeger", default="http://127.0.0.1:16686", show_default=True, metavar="URL", help="Jaeger UI URL.")
@click.option(
    "--since", default="7d", show_default=True, metavar="TIME", help="How far back to search for the request."
)
@render.json_option
@handle_cli_errors
def command(*, lookup_id: str, jaeger: str, since: str, as_json: bool) -> None:
    """Show which model produced each token of a request, from its Jaeger trace."""
    try:
        with httpx.Client(base_url=jaeger, timeout=TIMEOUT_S) as client:
            traces = _traces(client, lookup_id, render.parse_since(since))
            found = [span for trace in traces for span in _requests(trace)]
    except (httpx.HTTPError, httpx.InvalidURL, ValueError, LookupError, TypeError) as error:
        raise Failure(f"--jaeger: expected Jaeger's query API at {jaeger}, got {error!r}") from error
    found = [span for span in found if lookup_id in {span["trace_id"], span["tags"].get(names.REQUEST_ID)}]
    if not found:
        raise Failure(f"{lookup_id} is not in Jaeger: not sampled, or too old; `paceline audit` has every request")
    for span in found:
        tags = [("trace", span["trace_id"]), *sorted(span["tags"].items())]
        tokens = span["tokens"]
        rows = [COLUMNS, *(list(token.values()) for token in tokens)]
        click.echo(json.dumps(span) if as_json else f"{table(tags)}\n\n{table(rows)}\n")
        if (missing := int(span["tags"].get(names.USAGE_OUTPUT_TOKENS, 0)) - len(tokens)) > 0:
            click.echo(f"{missing} of its tokens are not in this span's rounds; `paceline audit` has all", err=True)


def _traces(client: httpx.Client, lookup_id: str, since: float) -> list[Any]:
    """Look up by trace ID, then by request ID, because a request ID can look like a trace ID."""
    if re.fullmatch("[0-9a-f]{32}", lookup_id) and (response := client.get(f"/api/traces/{lookup_id}")).is_success:
        return list(response.json()["data"])
    query = {"service": "paceline-router", "tags": json.dumps({names.REQUEST_ID: lookup_id}), "limit": "128"}
    query |= {"start": str(int(1e6 * since)), "end": str(int(1e6 * (time.time() + 3600)))}
    return list(client.get("/api/traces", params=query).raise_for_status().json()["data"] or ())


def _requests(trace: Any) -> list[dict[str, Any]]:
    """Extract a trace's generate spans with their tokens. There is one span per choice and per resume."""
    spans = [(span, {tag["key"]: tag["value"] for tag in span["tags"]}) for span in trace["spans"]]
    found: dict[str, dict[str, Any]] = {
        span["spanID"]: {"trace_id": trace["traceID"].zfill(32), "tags": tags, "tokens": []}
        for span, tags in spans
        if span["operationName"] == names.GENERATE
    }
    for span, tags in spans:
        if names.COMMITTED_SOURCES in tags and (request := found.get(span["references"][0]["spanID"])):
            arrays = [json.loads(value) if isinstance(value, str) else value for value in map(tags.get, _ARRAYS)]
            for index in range(len(arrays[0] or ())):
                row = [array[index] if array else None for array in arrays]
                row += [tags.get(names.DRAFTER, ""), tags[names.ROUND_ID]]
                request["tokens"].append(dict(zip(COLUMNS, row, strict=True)))
    for request in found.values():
        request["tokens"].sort(key=lambda token: token["index"])
    return list(found.values())
