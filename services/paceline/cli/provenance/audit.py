"""``paceline audit``."""

import json
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import click

from paceline.cli.provenance import render
from paceline.cli.provenance.export import export
from paceline.common.files import output_kinds
from paceline.common.files.outputs import write_output
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.terminal.errors import BadInput, Failure, handle_cli_errors
from paceline.common.terminal.progress import count_progress
from paceline.common.terminal.table import printable
from paceline.router.audit.anchors import anchor_folder
from paceline.router.audit.chain import list_log_files
from paceline.router.audit.filters import parse_since
from paceline.router.audit.reading import AuditedResponse, require_files
from paceline.router.audit.records import hash_tokens
from paceline.router.audit.verification import STATUSES, verify


@click.command("audit")
@click.argument("request_id", required=False)
@render.folder_option
@render.since_option
@render.tenant_option
@click.option(
    "--verify",
    "verify_log",
    is_flag=True,
    help="Report each file as intact, expired, unverified, lost or tampered; exit 1 for any of the last three.",
)
@render.anchors_option
@click.option(
    "--token-ids",
    metavar="ID,ID,...",
    help="Check that these were the request's output tokens, which works even if the log keeps only hashes.",
)
@click.option(
    "--html",
    type=OutputPath(output_kinds.AUDIT_PAGE),
    metavar="FILE",
    help="Write the request to FILE as an HTML page.",
)
@click.option(
    "--export",
    "export_file",
    type=OutputPath(output_kinds.EVALUATION_SET),
    metavar="FILE",
    help="Write requests that were recorded with text to a new FILE, as prompts and references for `paceline eval`.",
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
    token_ids: str | None,
    html: Path | None,
    export_file: Path | None,
    as_json: bool,
) -> None:
    """Show which model and version produced each token of a request. Without REQUEST_ID, list requests."""
    if not request_id and (html is not None or token_ids is not None):
        raise BadInput("--html and --token-ids require a REQUEST_ID")
    check_outputs()
    if export_file is not None:
        _require_export_alone(verify_log, as_json, html is not None, token_ids is not None)
        export(export_file, folder, anchors=anchors, request_id=request_id, since=since, tenant=tenant)
        return
    if verify_log:
        _verify(folder, anchor_folder(folder, anchors), parse_since(since), as_json=as_json)
    elif not request_id:
        render.print_list(folder, anchors, since, tenant, as_json=as_json)
    found = render.look_up(folder, anchors, request_id, tenant) if request_id else []
    if html is not None:
        _write_page(found, html)
    for response in found:
        if as_json:
            click.echo(json.dumps(render.to_json(response)))
        elif html is None and token_ids is None:
            render.print_request(response)
    render.require_verified(response.findings for response in found)
    if token_ids is not None:
        _compare_output(found, token_ids)


def _require_export_alone(*other_outputs: bool) -> None:
    if any(other_outputs):
        raise BadInput("--export cannot be combined with --verify, --json, --html or --token-ids")


def _write_page(responses: Sequence[AuditedResponse], path: Path) -> None:
    tenants = sorted({response.request["tenant"] for response in responses})
    if len(tenants) > 1:  # A page is made to be passed on.
        raise BadInput(printable(f"several tenants used this id ({', '.join(tenants)}); choose one with --tenant"))
    write_output("--html", path, output_kinds.AUDIT_PAGE, render.html_page(responses).encode(errors="replace"))
    click.echo(f"written: {path}", err=True)


def _compare_output(responses: Sequence[AuditedResponse], token_ids: str) -> None:
    parts = re.split(r"[\s,]+", token_ids.strip().strip("[]").strip())
    if not all(re.fullmatch(r"[0-9]{1,9}", part) for part in parts):
        raise BadInput("--token-ids: expected token ids separated by commas, such as 504,1296,2")
    recorded = {response.end.get("answer_hash") for response in responses} - {None}
    if not recorded:
        raise Failure("the log has no output hash for this request, because its end was not recorded")
    if hash_tokens(map(int, parts)) not in recorded:
        raise Failure(f"these {len(parts)} tokens do not match the recorded output hash")
    click.echo(f"these {len(parts)} tokens match the recorded output hash", err=True)


def _verify(folder: Path, anchors: Path, since: float, *, as_json: bool) -> None:
    with count_progress("files", len(list_log_files(folder))) as done:
        files = verify(folder, anchors, since, done)
    if not files:
        require_files(folder)
    for file in files:
        if as_json:
            click.echo(json.dumps({name: value for name, value in asdict(file).items() if name != "timeline"}))
        else:
            for finding in file.findings:
                click.echo(printable(f"{file.name}: {file.status}: {finding}"))
    counts = Counter(file.status for file in files)
    statuses = ", ".join(f"{counts[status]} {status}" for status in STATUSES if counts[status])
    if num_failed := sum(bool(file.findings) for file in files):
        raise Failure(f"{num_failed} of {len(files)} files failed verification: {statuses}")
    totals = (f"{name} {sum(getattr(file, name) for file in files)}" for name in ("records", "unanchored", "dropped"))
    expired = f", expired files {counts['expired']}" if counts["expired"] else ""
    click.echo(f"log intact: files {counts['intact']}, {', '.join(totals)}{expired}", err=as_json)
