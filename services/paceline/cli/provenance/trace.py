"""``paceline trace``: by the API that Jaeger's own page uses, since its ``/api/v3`` can't search for a tag."""

from __future__ import annotations

import json
import re
import time
from typing import Any

import click
import httpx

from paceline.cli.errors import Failure, told
from paceline.cli.provenance import showing
from paceline.cli.terminal.table import table
from paceline.telemetry import names

TIMEOUT_S = 30.0
COLUMNS = ("index", "id", "model", "source", "verifier", "drafter", "round")
_ARRAYS = (
    names.COMMITTED_POSITIONS, names.COMMITTED_IDS, names.COMMITTED_MODEL_IDS, names.COMMITTED_SOURCES,
    names.COMMITTED_VERIFIER_IDS,
)  # fmt: skip


@click.command("trace")
@click.argument("wanted", metavar="REQUEST_ID|TRACE_ID")
@click.option("--jaeger", default="http://127.0.0.1:16686", show_default=True, metavar="URL", help="Of its page.")
@click.option("--since", default="7d", show_default=True, metavar="TIME", help="How far back a request is looked for.")
@showing.json_option
@told
def command(*, wanted: str, jaeger: str, since: str, as_json: bool) -> None:
    """Tell who wrote each token of a request, from its trace in Jaeger."""
    try:
        with httpx.Client(base_url=jaeger, timeout=TIMEOUT_S) as web:
            found = [each for trace in _traces(web, wanted, showing.moment_of(since)) for each in _requests(trace)]
    except (httpx.HTTPError, httpx.InvalidURL, ValueError, LookupError, TypeError) as error:
        raise Failure(f"--jaeger: expected Jaeger's query API at {jaeger}, got {error!r}") from error
    found = [each for each in found if wanted in {each["trace_id"], each["tags"].get(names.REQUEST_ID)}]
    if not found:
        raise Failure(f"{wanted} is not in Jaeger: not sampled, or too old; `paceline audit` has every request")
    for each in found:
        tags, tokens = [("trace", each["trace_id"]), *sorted(each["tags"].items())], each["tokens"]
        rows = [COLUMNS, *(list(token.values()) for token in tokens)]
        click.echo(json.dumps(each) if as_json else f"{table(tags)}\n\n{table(rows)}\n")
        if (missing := int(each["tags"].get(names.USAGE_OUTPUT_TOKENS, 0)) - len(tokens)) > 0:
            click.echo(f"{missing} of its tokens are not in this span's rounds; `paceline audit` has all", err=True)


def _traces(web: httpx.Client, wanted: str, since: float) -> list[Any]:
    """Request ids can look like trace ids."""
    if re.fullmatch("[0-9a-f]{32}", wanted) and (answer := web.get(f"/api/traces/{wanted}")).is_success:
        return list(answer.json()["data"])
    query = {"service": "paceline-router", "tags": json.dumps({names.REQUEST_ID: wanted}), "limit": "128"}
    query |= {"start": str(int(1e6 * since)), "end": str(int(1e6 * (time.time() + 3600)))}
    return list(web.get("/api/traces", params=query).raise_for_status().json()["data"] or ())


def _requests(trace: Any) -> list[dict[str, Any]]:
    """A trace has one for each choice, and for each resume."""
    spans = [(span, {tag["key"]: tag["value"] for tag in span["tags"]}) for span in trace["spans"]]
    found: dict[str, dict[str, Any]] = {
        span["spanID"]: {"trace_id": trace["traceID"].zfill(32), "tags": tags, "tokens": []}
        for span, tags in spans
        if span["operationName"] == names.GENERATE
    }
    for span, tags in spans:
        if names.COMMITTED_SOURCES in tags and (request := found.get(span["references"][0]["spanID"])):
            arrays = [json.loads(each) if isinstance(each, str) else each for each in map(tags.get, _ARRAYS)]
            for place in range(len(arrays[0] or ())):
                row = [
                    *(each[place] if each else None for each in arrays),
                    tags.get(names.DRAFTER, ""),
                    tags[names.ROUND_ID],
                ]
                request["tokens"].append(dict(zip(COLUMNS, row, strict=True)))
    for request in found.values():
        request["tokens"].sort(key=lambda token: token["index"])
    return list(found.values())
