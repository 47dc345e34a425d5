"""``paceline guardrails``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import click

from paceline.audit.reading import AuditedAnswer, events
from paceline.audit.records import Record
from paceline.cli.errors import told
from paceline.cli.provenance import showing
from paceline.cli.terminal.table import table
from paceline.guardrails.detectors import Reading
from paceline.guardrails.guardrails import Guardrails, Ruling
from paceline.guardrails.rules import RuleBook, read_rules
from paceline.rounds.steering import Scope

_COLUMNS = ("name", "signal", "limit", "drafter", "tenant", "domain", "action")


@click.group("guardrails")
def command() -> None:
    """Check a file of guardrails, and try it on recorded traffic before it goes live."""


@command.command("check")
@click.argument("file")
@told
def check(file: str) -> None:
    """Tell whether routers would take FILE, and under which version and hash."""
    book = read_rules(file)
    click.echo(f"{book.label}{', a dry run' * book.dry_run}")
    if book.rules:
        click.echo(table([_COLUMNS, *([getattr(rule, name) for name in _COLUMNS] for rule in book.rules)]))
    for each in book.canaries:
        click.echo(f"canary: {each.share:.0%} of the sessions for {each.candidate}, beside {each.incumbent}")


@command.command("test")
@click.argument("file")
@click.option("--against", type=click.Path(path_type=Path), required=True, metavar="AUDIT", help="A log's folder.")
@showing.since_option
@told
def try_out(*, file: str, against: Path, since: str | None) -> None:
    """Print what FILE would have decided. The traffic stays as it was: no action changes what follows it."""
    readings = fired = 0
    for moment, rulings in replayed(read_rules(file), against, showing.moment_of(since)):
        readings += 1
        for ruling in rulings:
            fired += ruling.event == "fired"
            click.echo(f"{showing.when(moment)}  {ruling}")
    click.echo(f"rounds and answers: {readings}; rules fired: {fired}")


def replayed(book: RuleBook, folder: Path, since: float = 0.0) -> Iterator[tuple[float, list[Ruling]]]:
    """For every round and answer its time and its rulings; each router has guardrails of its own."""
    routers: dict[str, Guardrails] = defaultdict(Guardrails)
    for answer, record in events(folder, lambda request: request["time"] >= since):
        guardrails = routers[answer.router.get("router", "")]
        if record["kind"] == "request":
            guardrails.load(book)
        elif record["kind"] in {"round", "end"}:
            yield record["time"], guardrails.add(_reading(answer, record), record["time"])


def _reading(answer: AuditedAnswer, record: Record) -> Reading:
    request, drafter = answer.request, record.get("drafter") or answer.pairing.get("drafter", "")
    scope = Scope(answer.pairing.get("draft_model", ""), request["model"], request["tenant"], request["domain"])
    if record["kind"] == "end":
        return Reading(record["session"], scope, drafter, failed=record.get("fault", False))
    (drafted, verified, accepted), permille = record.get("drafts", (0, 0, 0)), record.get("permille")
    return Reading(
        record["session"], scope, drafter, record.get("proposer", ""), drafted, verified, accepted,
        len(record["sources"]), permille[0] / 1000 if permille else None,
        record["us"] / 1e6 if record["index"] > request["resumed_at"] else 0.0,
    )  # fmt: skip
