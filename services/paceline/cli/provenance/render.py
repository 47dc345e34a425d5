"""Renders audited requests for the terminal and as HTML. All text from clients and models is escaped."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from html import escape
from pathlib import Path
from typing import Any

import click
from paceline_client import TokenSource

from paceline.audit.reading import AuditedResponse, AuditedToken, read_events
from paceline.cli.terminal.paint import COLORS, legend
from paceline.cli.terminal.table import printable, table
from paceline.types.errors import InvalidRequest

COLUMNS = ("index", "id", "text", "model", "fingerprint", "source", "drafter", "position", "confidence", "round")
_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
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
since_option = click.option(
    "--since", metavar="TIME", help="Only include requests since this time: 30m, 2h, 7d or 2026-12-24T18:00 (UTC)."
)
tenant_option = click.option("--tenant", help="Filter by tenant.")
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")


def format_time(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M:%S}"


def parse_since(since: str | None) -> float:
    """Parse a --since value to Unix time. Raises InvalidRequest."""
    if not since:
        return 0.0
    if ago := re.fullmatch(r"(\d{1,9})([smhd])", since):
        return time.time() - int(ago[1]) * _UNITS_S[ago[2]]
    try:
        time_s = datetime.fromisoformat(since)
    except ValueError:
        raise InvalidRequest("--since", expected="30m, 2h, 7d, or a time such as 2026-12-24T18:00", got=since) from None
    return time_s.replace(tzinfo=time_s.tzinfo or UTC).timestamp()


def list_requests(folder: Path, since: str | None, tenant: str | None) -> Iterator[AuditedResponse]:
    """Yield requests, without their rounds, in order of completion, followed by those that never finished."""
    since_s = parse_since(since)
    running = {}
    found = read_events(
        folder, lambda request: request["time"] >= since_s and tenant in {None, request["tenant"]}, rounds=False
    )
    for response, record in found:
        running[id(response)] = response
        if record["kind"] == "end":
            yield running.pop(id(response))
    yield from running.values()


def print_list(responses: Iterable[AuditedResponse], *, as_json: bool) -> None:
    count = 0
    for response in responses:
        count += 1
        labels = (response.request[name] for name in ("request_id", "tenant", "model"))
        line = "  ".join(
            (format_time(response.request["time"]), *labels, response.outcome, response.end.get("message", ""))
        )
        click.echo(
            json.dumps({"request": response.request, "end": response.end}) if as_json else printable(line.rstrip())
        )
    click.echo(f"requests: {count}", err=True)


def to_json(response: AuditedResponse) -> dict[str, Any]:
    parts = {name: getattr(response, name) for name in ("request", "resumes", "end", "decisions", "router")}
    return parts | {"tokens": list(map(asdict, response.tokens()))}


def summary_rows(response: AuditedResponse) -> list[tuple[str, str]]:
    request = response.request
    tokens = response.tokens()
    names = ("request_id", "tenant", "model", "choice", "domain", "prompt_version", "config", "guardrails", "trace_id")
    pairings = dict.fromkeys(" ".join(f"{k}={v[:40]}" for k, v in pair.items() if v) for _, pair in response.rounds)
    found = [
        *((name.replace("_", " "), request[name]) for name in names),
        ("time", f"{format_time(request['time'])} UTC, paceline {response.router.get('version')}"),
        ("options", " ".join(f"{name}={value}" for name, value in request["options"].items())),
        ("prompt", request.get("text") or request.get("messages") or request["prompt_hash"]),
        ("kept", request["content"]),
        *(("paired", pairing) for pairing in pairings),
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
        text = "".join(click.style(printable(_display_text(t), "\n\t"), COLORS[TokenSource(t.source)]) for t in tokens)
        click.echo(f"\n{text}\n\n{legend()}\n\n{table([COLUMNS, *map(_cells, tokens)])}\n")


def html_page(responses: Sequence[AuditedResponse]) -> str:
    """Render a self-contained HTML page without scripts."""

    def rows(cells: Iterable[Sequence[str]], tag: str = "td") -> str:
        return "".join(f"<tr>{''.join(f'<{tag}>{escape(cell)}' for cell in row)}\n" for row in cells)

    legend_html = " ".join(f'<span class="{source.value}">{source.value}</span>' for source in COLORS)
    parts = [_PAGE]
    for response in responses:
        tokens = response.tokens()
        text = (
            f'<span class="{t.source}" title="{t.index}: {escape(t.model)}">{escape(_display_text(t))}</span>'
            for t in tokens
        )
        parts += [
            f"<h1>{escape(response.request['request_id'])}</h1><p>{legend_html}</p><pre>{''.join(text)}</pre>",
            f"<table>{rows(summary_rows(response))}</table><h2>Tokens</h2>",
            f"<table>{rows([COLUMNS], 'th')}{rows(map(_cells, tokens))}</table>",
        ]
    return "\n".join(parts)
