"""``paceline audit --export``."""

import json
from collections.abc import Sequence
from pathlib import Path

import click

from paceline.cli.provenance import render
from paceline.common.files.output_kinds import EVALUATION_SET
from paceline.common.files.outputs import write_output
from paceline.common.terminal.errors import Failure
from paceline.common.terminal.table import printable
from paceline.router.audit.evaluation_set import build_evaluation_set
from paceline.router.audit.records import Record


def export(
    path: Path, folder: Path, *, anchors: str | None, request_id: str | None, since: str | None, tenant: str | None
) -> None:
    """Write the selected requests to a new file as an evaluation set, and say what was left out."""
    if request_id:
        responses = render.look_up(folder, anchors, request_id, tenant)
    else:
        responses = render.look_up_all(folder, anchors, since, tenant)
    found = build_evaluation_set(responses)
    for reason, count in found.skipped.most_common():
        click.echo(printable(f"skipped {count}: {reason}"), err=True)
    if found.records:
        # Escaped to ASCII, so that printing the file cannot control a terminal.
        lines = "".join(json.dumps(record) + "\n" for record in found.records)
        write_output("--export", path, EVALUATION_SET, lines.encode())
        click.echo(printable(f"exported {len(found.records)} of {len(responses)} requests to {path}"), err=True)
        _print_caveats(found.records)
    render.require_verified(response.findings for response in responses)
    if not found.records:
        cause = "every request was skipped" if responses else "no request matches"
        raise Failure(f"nothing was exported, because {cause}")


def _print_caveats(records: Sequence[Record]) -> None:
    num_tenants = len({record["audit"]["tenant"] for record in records})
    counts = {
        "answers that were cut off by the token limit": sum(
            record["audit"]["finish"] == "length" for record in records
        ),
        "sampled answers, which `--scorer exact` cannot match": sum(
            bool(record["audit"]["temperature"]) for record in records
        ),
        "chats of several turns, which need eval's --turns": sum(
            sum(message["role"] == "user" for message in record.get("messages", ())) > 1 for record in records
        ),
        "tenants whose text is in the file": num_tenants if num_tenants > 1 else 0,
    }
    for caveat, count in counts.items():
        if count:
            click.echo(f"note: {caveat}: {count}", err=True)
