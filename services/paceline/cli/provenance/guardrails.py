"""``paceline guardrails``."""

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import click

from paceline.audit.filters import parse_since
from paceline.audit.reading import AuditedResponse, read_events
from paceline.audit.records import Record
from paceline.cli.provenance import render
from paceline.guardrails.guardrails import GuardrailDecision, Guardrails
from paceline.guardrails.readings import Reading
from paceline.guardrails.rules import RuleBook, read_rules
from paceline.speculation.steering import Scope
from paceline.terminal.errors import handle_cli_errors
from paceline.terminal.table import table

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
    readings = fired = 0
    for time_s, decisions in replayed(read_rules(file), against, parse_since(since)):
        readings += 1
        for decision in decisions:
            fired += decision.event == "fired"
            click.echo(f"{render.format_time(time_s)}  {decision}")
    click.echo(f"rounds and requests: {readings}; rules fired: {fired}")


def replayed(book: RuleBook, folder: Path, since: float = 0.0) -> Iterator[tuple[float, list[GuardrailDecision]]]:
    """Yield the time and decisions of each round and finished request. Each router's log is evaluated alone."""
    routers: dict[str, Guardrails] = defaultdict(Guardrails)
    for response, record in read_events(folder, lambda request: request["time"] >= since):
        guardrails = routers[response.router.get("router", "")]
        if record["kind"] == "request":
            guardrails.load(book)
        elif record["kind"] in {"round", "end"}:
            yield record["time"], guardrails.add(_reading(response, record), record["time"])


def _reading(response: AuditedResponse, record: Record) -> Reading:
    request = response.request
    drafter = record.get("drafter") or response.pairing.get("drafter", "")
    scope = Scope(response.pairing.get("draft_model", ""), request["model"], request["tenant"], request["domain"])
    if record["kind"] == "end":
        return Reading(record["session"], scope, drafter, failed=record.get("fault", False))
    drafted, verified, accepted = record.get("drafts", (0, 0, 0))
    permille = record.get("permille")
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
    )
