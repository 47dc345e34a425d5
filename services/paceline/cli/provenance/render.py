"""Renders audited requests for the terminal and as HTML. All text from clients and models is escaped."""

import html
import json
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
from paceline_client import TokenSource

from paceline.common.terminal.controls import escape_controls
from paceline.common.terminal.errors import Failure
from paceline.common.terminal.paint import COLORS, legend
from paceline.common.terminal.table import printable, table
from paceline.router.audit.filters import parse_since, request_filter
from paceline.router.audit.losses import Loss
from paceline.router.audit.reading import (
    AuditedResponse,
    AuditedToken,
    Search,
    find_responses,
    read_events,
    read_responses,
)

COLUMNS = ("index", "id", "text", "model", "fingerprint", "source", "drafter", "position", "confidence", "round")
_MAX_LOSSES = 20  # that are listed
_PAGE = """<!doctype html><html lang="en"><meta charset="utf-8"><title>Paceline audit</title>
<meta http-equiv="content-security-policy" content="default-src 'none'; style-src 'unsafe-inline'">
<style>:root{color-scheme:light dark} body{font:15px/1.6 system-ui;max-width:70rem;margin:2rem auto;padding:0 1rem}
pre{white-space:pre-wrap;font-size:1.1rem} th,td{text-align:left;vertical-align:top;padding:0 1rem 0 0}
.accepted{background:#2a54} .corrected{background:#fb05} .bonus{background:#0be4} .target_only{background:#c4e3}</style>
"""

folder_option = click.option(
    "--folder",
    type=click.Path(path_type=Path),
    required=True,
    envvar="PACELINE_AUDIT",
    metavar="FOLDER",
    help="Audit log folder (the routers' audit.folder). [default: $PACELINE_AUDIT]",
)
anchors_option = click.option(
    "--anchors",
    envvar="PACELINE_AUDIT_ANCHORS",
    metavar="FOLDER",
    help="Anchor folder, if the routers set audit.anchors. [default: $PACELINE_AUDIT_ANCHORS]",
)
since_option = click.option(
    "--since", metavar="TIME", help="Only include requests since this time: 30m, 2h, 7d or 2026-12-24T18:00 (UTC)."
)
tenant_option = click.option("--tenant", help="Filter by tenant.")
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")


def format_time(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M:%S}"


def warn(message: str) -> None:
    click.echo(printable(f"warning: {message}"), err=True)


def warn_of_losses(losses: Sequence[Loss]) -> None:
    for loss in losses[:_MAX_LOSSES]:
        end = "on" if math.isinf(loss.end) else f"to {format_time(math.ceil(loss.end))}"
        warn(f"records from {format_time(loss.start)} {end} may be lost: {loss.file}: {loss.reason}")
    if unlisted := losses[_MAX_LOSSES:]:
        warn(f"{len(unlisted)} more losses follow; the last begins at {format_time(unlisted[-1].start)}")


def log_search(anchors: str | None, since: float = 0.0) -> Search:
    return Search(anchors, lambda path, error: warn(f"could not read all of {path.name}: {error}"), since)


def look_up(folder: Path, anchors: str | None, request_id: str, tenant: str | None) -> list[AuditedResponse]:
    """Find a request's responses, and warn about anything that casts doubt on them."""
    return _with_warnings(find_responses(folder, request_id, tenant, log_search(anchors)))


def look_up_all(folder: Path, anchors: str | None, since: str | None, tenant: str | None) -> list[AuditedResponse]:
    """Load the responses that ``print_list`` would list, and warn as ``look_up`` does."""
    since_s = parse_since(since)
    return _with_warnings(read_responses(folder, request_filter(since_s, tenant), log_search(anchors, since_s)))


def _with_warnings(found: list[AuditedResponse]) -> list[AuditedResponse]:
    for message in dict.fromkeys(text for response in found for text in (*response.findings, *response.warnings)):
        warn(message)
    return found


def require_verified(findings: Iterable[Sequence[str]]) -> None:
    """Raise Failure if any response has findings."""
    if any(findings):
        raise Failure("these records failed verification and may be forged; run `paceline audit --verify`")


def print_list(
    folder: Path,
    anchors: str | None,
    since: str | None,
    tenant: str | None,
    *,
    as_json: bool,
    shown: Callable[[AuditedResponse], bool] = lambda _: True,
) -> None:
    """Print requests in order of arrival. Only their output lines are kept in memory, for sorting."""
    since_s = parse_since(since)
    rows: list[tuple[float, str, list[str]]] = []
    running: dict[int, AuditedResponse] = {}
    warnings: set[str] = set()

    def add(response: AuditedResponse) -> None:
        if shown(response):
            rows.append((response.request["time"], _list_line(response, as_json=as_json), response.findings))
            warnings.update(response.warnings)

    for response, record in read_events(
        folder,
        request_filter(since_s, tenant),
        rounds=False,
        search=log_search(anchors, since_s),
    ):
        running[id(response)] = response
        if record["kind"] == "end":
            add(running.pop(id(response)))
    for response in running.values():
        add(response)
    for _, line, findings in sorted(rows):
        click.echo(line if as_json or not findings else f"{line}  (failed verification)")
    for message in sorted(warnings.union(*(findings for _, _, findings in rows))):
        warn(message)
    click.echo(f"requests: {len(rows)}", err=True)
    require_verified(findings for _, _, findings in rows)


def _list_line(response: AuditedResponse, *, as_json: bool) -> str:
    request = response.request
    if as_json:
        return json.dumps({"request": request, "end": response.end})
    labels = (request[name] for name in ("request_id", "tenant", "model"))
    cells = (format_time(request["time"]), *labels, response.outcome, response.end.get("message", ""))
    return printable("  ".join(map(str, cells)).rstrip())


def to_json(response: AuditedResponse) -> dict[str, Any]:
    names = ("request", "resumes", "end", "decisions", "router", "findings", "warnings", "numerics_classes")
    parts = {name: getattr(response, name) for name in names}
    return parts | {"tokens": list(map(asdict, response.tokens()))}


def _describe_route(route: dict[str, Any] | None) -> str:
    if not route:
        return ""
    failures = ", ".join(f"{failure['model']} ({failure['reason']})" for failure in route["failed"])
    fallback = f", FALLBACK after {failures}" if failures else ""
    return f"{route['alias']} {route['version']}, rule {route['rule'] or 'none'}{fallback}"


def _describe_replay(response: AuditedResponse) -> str:
    classes = response.numerics_classes
    if not classes or response.request["content"] == "hashes":
        return ""
    return f"needs numerics class {', then '.join(classes)}; `paceline replay` compares it with the served class"


def summary_rows(response: AuditedResponse) -> list[tuple[str, str]]:
    request = response.request
    tokens = response.tokens()
    names = ("request_id", "tenant", "model", "choice", "domain", "prompt_version", "config", "guardrails", "trace_id")
    pairings = dict.fromkeys(" ".join(f"{k}={v[:40]}" for k, v in pair.items() if v) for _, pair in response.rounds)
    found = [
        *(("FAILED VERIFICATION", finding) for finding in response.findings),
        *(("warning", warning) for warning in response.warnings),
        *((name.replace("_", " "), request.get(name)) for name in (*names, "purpose", "replay_of")),
        ("route", _describe_route(request.get("route"))),
        ("time", f"{format_time(request['time'])} UTC, paceline {response.router.get('version')}"),
        ("options", " ".join(f"{name}={value}" for name, value in request["options"].items())),
        ("prompt", request.get("text") or request.get("messages") or request["prompt_hash"]),
        ("kept", request["content"]),
        *(("paired", pairing) for pairing in pairings),
        ("exact replay", _describe_replay(response)),
        *(("resumed", f"{format_time(resume['time'])} at token {resume['resumed_at']}") for resume in response.resumes),
        *(("guardrail", f"{item['rule']} {item['event']}: {item['words']}") for item in response.decisions),
        *(("call", json.dumps(call)) for call in response.end.get("calls", ())),
        ("lossy", any(record.get("lossy") for record, _ in response.rounds)),
        ("tokens not in this log", tokens[-1].index + 1 - len(tokens) if tokens else 0),
        ("outcome", f"{response.outcome} {response.end.get('message', '')}"),
        ("output hash", tokens and response.end.get("answer_hash")),
    ]
    return [(name, str(value)) for name, value in found if value]


def _cells(token: AuditedToken) -> list[str]:
    shown = {"text": None if token.text is None else repr(token.text), "fingerprint": token.fingerprint[:12]}
    values = (shown.get(name, getattr(token, name)) for name in COLUMNS)
    return ["" if value is None else str(value) for value in values]


def _display_text(token: AuditedToken) -> str:
    return token.text if token.text is not None else "▪" if token.id is None else f"‹{token.id}›"


def print_request(response: AuditedResponse) -> None:
    click.echo(table(summary_rows(response)))
    if tokens := response.tokens():
        text = "".join(
            click.style(printable(_display_text(t), "\n\t"), COLORS.get(TokenSource(t.source))) for t in tokens
        )
        click.echo(f"\n{text}\n\n{legend()}\n\n{table([COLUMNS, *map(_cells, tokens)])}\n")


def _escape(text: str) -> str:
    return html.escape(escape_controls(text))


def html_page(responses: Sequence[AuditedResponse]) -> str:
    """Render a self-contained HTML page without scripts."""

    def rows(cells: Iterable[Sequence[str]], tag: str = "td") -> str:
        return "".join(f"<tr>{''.join(f'<{tag}>{_escape(cell)}' for cell in row)}\n" for row in cells)

    legend_html = " ".join(f'<span class="{source.value}">{source.value}</span>' for source in COLORS)
    parts = [_PAGE]
    for response in responses:
        tokens = response.tokens()
        text = (
            f'<span class="{t.source}" title="{t.index}: {_escape(t.model)}">{_escape(_display_text(t))}</span>'
            for t in tokens
        )
        parts += [
            f"<h1>{_escape(response.request['request_id'])}</h1><p>{legend_html}</p><pre>{''.join(text)}</pre>",
            f"<table>{rows(summary_rows(response))}</table><h2>Tokens</h2>",
            f"<table>{rows([COLUMNS], 'th')}{rows(map(_cells, tokens))}</table>",
        ]
    return "\n".join(parts)
