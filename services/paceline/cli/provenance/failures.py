"""``paceline failures``."""

from __future__ import annotations

import json
from pathlib import Path

import click
import yaml

from paceline.audit.reading import answers_to
from paceline.cli.errors import told
from paceline.cli.provenance import showing
from paceline.cli.terminal.table import table


@click.command("failures")
@click.argument("request_id", required=False)
@showing.folder_option
@showing.since_option
@showing.tenant_option
@showing.json_option
@told
def command(*, request_id: str | None, folder: Path, since: str | None, tenant: str | None, as_json: bool) -> None:
    """List the requests that ended with an error, or tell all that is known of one. `paceline replay` asks it again."""
    if not request_id:
        showing.print_list(
            (each for each in showing.listed(folder, since, tenant) if "error" in each.end), as_json=as_json
        )
        return
    for answer in answers_to(folder, request_id, tenant):
        if as_json:
            click.echo(json.dumps(showing.plain_values(answer)))
        else:
            click.echo(table([*showing.facts(answer), ("tokens", len(answer.tokens()))]))
            click.echo(f"\n{yaml.safe_dump({'router': answer.router.get('config')}, default_flow_style=None)}")
