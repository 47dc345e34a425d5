"""``paceline failures``."""

import json
from pathlib import Path

import click
import yaml

from paceline.cli.provenance import render
from paceline.common.terminal.errors import handle_cli_errors
from paceline.common.terminal.table import table


@click.command("failures")
@click.argument("request_id", required=False)
@render.folder_option
@render.anchors_option
@render.since_option
@render.tenant_option
@render.json_option
@handle_cli_errors
def command(
    *, request_id: str | None, folder: Path, anchors: str | None, since: str | None, tenant: str | None, as_json: bool
) -> None:
    """List failed requests, or show one in detail. Use `paceline replay` to rerun it."""
    if not request_id:
        render.print_list(folder, anchors, since, tenant, as_json=as_json, shown=lambda found: "error" in found.end)
        return
    responses = render.look_up(folder, anchors, request_id, tenant)
    for response in responses:
        if as_json:
            click.echo(json.dumps(render.to_json(response)))
        else:
            click.echo(table([*render.summary_rows(response), ("tokens", len(response.tokens()))]))
            click.echo(f"\n{yaml.safe_dump({'router': response.router.get('config')}, default_flow_style=None)}")
    render.require_verified(response.findings for response in responses)
