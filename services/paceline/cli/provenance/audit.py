"""``paceline audit``."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

import click

from paceline.audit.chain import anchor_folder, list_log_files, verify
from paceline.audit.reading import find_responses, require_files
from paceline.cli.errors import BadInput, Failure, handle_cli_errors
from paceline.cli.provenance import render
from paceline.cli.terminal.progress import count_progress


@click.command("audit")
@click.argument("request_id", required=False)
@render.folder_option
@render.since_option
@render.tenant_option
@click.option(
    "--verify",
    "verify_log",
    is_flag=True,
    help="Check the log for modified or missing records; exit 1 if there are any.",
)
@click.option("--anchors", metavar="FOLDER", help="Anchor folder, if the routers set audit.anchors.")
@click.option(
    "--html", type=click.Path(path_type=Path), metavar="FILE", help="Write the request to FILE as an HTML page."
)
@render.json_option
@handle_cli_errors
def command(
    *,
    request_id: str | None,
    folder: Path,
    since: str | None,
    tenant: str | None,
    verify_log: bool,
    anchors: str | None,
    html: Path | None,
    as_json: bool,
) -> None:
    """Show which model and version produced each token of a request. Without REQUEST_ID, list requests."""
    if html is not None and not request_id:
        raise BadInput("--html requires a REQUEST_ID")
    if verify_log:
        _verify(folder, anchor_folder(folder, anchors), as_json=as_json)
    elif not request_id:
        render.print_list(render.list_requests(folder, since, tenant), as_json=as_json)
    found = find_responses(folder, request_id, tenant) if request_id else []
    if html is not None:
        html.write_text(render.html_page(found), encoding="utf-8", errors="replace")
        click.echo(f"written: {html}", err=True)
    for response in found:
        if as_json:
            click.echo(json.dumps(render.to_json(response)))
        elif html is None:
            render.print_request(response)


def _verify(folder: Path, anchors: Path, *, as_json: bool) -> None:
    files = []
    with count_progress("files", len(list_log_files(folder))) as done:
        for file in verify(folder, anchors):
            files.append(file)
            done()
    if not files:
        require_files(folder)
    for file in files:
        for line in [json.dumps(asdict(file))] if as_json else [f"{file.name}: {finding}" for finding in file.findings]:
            click.echo(line)
    totals = (f"{name} {sum(getattr(file, name) for file in files)}" for name in ("records", "unanchored", "dropped"))
    if num_failed := sum(bool(file.findings) for file in files):
        raise Failure(f"{num_failed} of {len(files)} files failed verification")
    click.echo(f"log intact: files {len(files)}, {', '.join(totals)}", err=as_json)
