"""``paceline audit``."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

import click

from paceline.audit.chain import anchors_of, files_of, verify
from paceline.audit.reading import answers_to, require_files
from paceline.cli.errors import BadInput, Failure, told
from paceline.cli.provenance import showing
from paceline.cli.terminal.progress import counting


@click.command("audit")
@click.argument("request_id", required=False)
@showing.folder_option
@showing.since_option
@showing.tenant_option
@click.option(
    "--verify", "verifies", is_flag=True, help="Look for changed and missing records; exit 1 if there are any."
)
@click.option("--anchors", metavar="FOLDER", help="The routers' audit.anchors, if they set it.")
@click.option("--html", type=click.Path(path_type=Path), metavar="FILE", help="Write the request as a page.")
@showing.json_option
@told
def command(
    *, request_id: str | None, folder: Path, since: str | None, tenant: str | None, verifies: bool,
    anchors: str | None, html: Path | None, as_json: bool,
) -> None:  # fmt: skip
    """Tell which model wrote each token of a request, and under which versions. Without an id, list requests."""
    if html is not None and not request_id:
        raise BadInput("--html: expected a REQUEST_ID beside it")
    if verifies:
        _verify(folder, anchors_of(folder, anchors), as_json=as_json)
    elif not request_id:
        showing.print_list(showing.listed(folder, since, tenant), as_json=as_json)
    found = answers_to(folder, request_id, tenant) if request_id else []
    if html is not None:
        html.write_text(showing.page(found), encoding="utf-8", errors="replace")
        click.echo(f"written: {html}", err=True)
    for answer in found:
        if as_json:
            click.echo(json.dumps(showing.plain_values(answer)))
        elif html is None:
            showing.print_answer(answer)


def _verify(folder: Path, anchors: Path, *, as_json: bool) -> None:
    files = []
    with counting("files", len(files_of(folder))) as done:
        for file in verify(folder, anchors):
            files.append(file)
            done()
    if not files:
        require_files(folder)
    for file in files:
        for line in [json.dumps(asdict(file))] if as_json else [f"{file.name}: {each}" for each in file.findings]:
            click.echo(line)
    totals = (f"{name} {sum(getattr(file, name) for file in files)}" for name in ("records", "unanchored", "dropped"))
    if wrong := sum(bool(file.findings) for file in files):
        raise Failure(f"{wrong} of {len(files)} files are not as they were written")
    click.echo(f"all as written: files {len(files)}, {', '.join(totals)}", err=as_json)
