"""``paceline guardrails``."""

from pathlib import Path

import click

from paceline.cli.provenance import render
from paceline.common.terminal.errors import handle_cli_errors
from paceline.common.terminal.table import table
from paceline.common.types.requests import EVALUATION
from paceline.router.audit.filters import parse_since
from paceline.router.audit.reading import AuditedResponse, read_events
from paceline.router.audit.records import Record
from paceline.speculation.guardrails.guardrails import Guardrails
from paceline.speculation.guardrails.readings import Reading
from paceline.speculation.guardrails.rules import read_rules
from paceline.speculation.steering import Scope

_COLUMNS = ("name", "signal", "limit", "drafter", "tenant", "domain", "action")


@click.group("guardrails")
def command() -> None:
    """Validate a guardrails file and test it against recorded traffic before deploying it."""


@command.command("check")
@click.argument("file")
@handle_cli_errors
def check(file: str) -> None:
    """Validate FILE as a router would, and print its version, hash and rules."""
    book = read_rules(file)
    click.echo(f"{book.label}{', a dry run' * book.dry_run}")
    if book.rules:
        click.echo(table([_COLUMNS, *([getattr(rule, name) for name in _COLUMNS] for rule in book.rules)]))
    for canary in book.canaries:
        click.echo(f"canary: {canary.share:.0%} of sessions use {canary.candidate} instead of {canary.incumbent}")


@command.command("test")
@click.argument("file")
@click.option(
    "--against", type=click.Path(path_type=Path), required=True, metavar="AUDIT", help="Audit log folder to replay."
)
@render.since_option
@handle_cli_errors
def test_rules(*, file: str, against: Path, since: str | None) -> None:
    """Print the decisions that FILE would have made. Its actions do not alter the replayed traffic."""
    book = read_rules(file)
    routers: dict[str, Guardrails] = {}  # each router's log is evaluated alone
    readings = fired = 0
    since_s = parse_since(since)
    for response, record in read_events(against, lambda request: request["time"] >= since_s):
        if (router := response.router.get("router", "")) not in routers:
            routers[router] = Guardrails()
            routers[router].load(book)
        if record["kind"] in {"round", "end"}:
            readings += 1
            for decision in routers[router].add(_reading(response, record), record["time"]):
                fired += decision.event == "fired"
                click.echo(f"{render.format_time(record['time'])}  {decision}")
    for rule in book.rules:
        if all(rule.name in guardrails.idle_rules() for guardrails in routers.values()):
            render.warn(f"{rule.name} matched none of this traffic; check its drafter, tenant and domain")
    click.echo(f"rounds and requests: {readings}; rules fired: {fired}")


def _reading(response: AuditedResponse, record: Record) -> Reading:
    request = response.request
    drafter = record.get("drafter") or response.pairing.get("drafter", "")
    scope = Scope(response.pairing.get("draft_model", ""), request["model"], request["tenant"], request["domain"])
    if record["kind"] == "end":
        return Reading(record["session"], scope, drafter, failed=record.get("fault", False))
    drafted, verified, accepted = record.get("drafts", (0, 0, 0))
    permille = record.get("permille")
    is_plain = request.get("speculation") == "off" or request.get("max_draft_tokens") == 0
    return Reading(
        record["session"],
        scope,
        drafter,
        record.get("proposer", ""),
        drafted,
        verified,
        accepted,
        len(record["sources"]),
        permille[0] / 1000 if permille else None,
        record["us"] / 1e6 if record["index"] > request["resumed_at"] else 0.0,
        selected=response.pairing.get("drafter", ""),
        head=response.pairing.get("head_model", ""),
        should_gain=not (is_plain or request.get("purpose") == EVALUATION or record.get("crowded")),
    )
