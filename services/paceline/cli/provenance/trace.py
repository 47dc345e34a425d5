"""``paceline trace``."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import click

from paceline.audit.filters import parse_since
from paceline.cli.provenance import render
from paceline.cli.provenance.jaeger import MALFORMED, Span, find_spans
from paceline.telemetry import names
from paceline.terminal.errors import Failure, handle_cli_errors
from paceline.terminal.table import table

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
@click.option(
    "--service",
    default="paceline-router",
    show_default=True,
    metavar="NAME",
    help="Service to search for the request: the routers' OTEL_SERVICE_NAME, if they have one.",
)
@render.json_option
@handle_cli_errors
def command(*, lookup_id: str, jaeger: str, since: str, service: str, as_json: bool) -> None:
    """Show which model produced each token of a request, from its Jaeger trace."""
    spans = find_spans(jaeger, lookup_id, service, parse_since(since))
    try:
        found = _requests(spans)
    except MALFORMED as error:
        raise Failure(f"{lookup_id}: its spans in Jaeger have incomplete token attributes ({error!r})") from error
    found = [span for span in found if lookup_id in {span["trace_id"], span["tags"].get(names.REQUEST_ID)}]
    if not found:
        causes = "not sampled, too old, or under another --service"
        raise Failure(f"{lookup_id} is not in Jaeger: {causes}; `paceline audit` has every request")
    for span in found:
        tags = [("trace", span["trace_id"]), *sorted(span["tags"].items())]
        tokens = span["tokens"]
        rows = [COLUMNS, *(list(token.values()) for token in tokens)]
        click.echo(json.dumps(span) if as_json else f"{table(tags)}\n\n{table(rows)}\n")
        if (missing := int(span["tags"].get(names.USAGE_OUTPUT_TOKENS, 0)) - len(tokens)) > 0:
            click.echo(f"{missing} of its tokens are not in this span's rounds; `paceline audit` has all", err=True)


def _requests(spans: Sequence[Span]) -> list[dict[str, Any]]:
    """Extract the generate spans with their tokens. There is one span per choice and per resume."""
    found: dict[str, dict[str, Any]] = {
        span.span_id: {"trace_id": span.trace_id, "tags": span.tags, "tokens": []}
        for span in spans
        if span.name == names.GENERATE
    }
    for span in spans:
        tags = span.tags
        if names.COMMITTED_SOURCES in tags and (request := found.get(span.parent_id)):
            arrays = [json.loads(value) if isinstance(value, str) else value for value in map(tags.get, _ARRAYS)]
            for index in range(len(arrays[0] or ())):
                row = [array[index] if array else None for array in arrays]
                row += [tags.get(names.DRAFTER, ""), tags[names.ROUND_ID]]
                request["tokens"].append(dict(zip(COLUMNS, row, strict=True)))
    for request in found.values():
        request["tokens"].sort(key=lambda token: token["index"])
    return list(found.values())
