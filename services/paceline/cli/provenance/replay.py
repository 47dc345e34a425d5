"""``paceline replay``."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click
from paceline_client import Client, Generation, InvalidRequestError, RetryPolicy

from paceline.audit.reading import AuditedAnswer, answers_to
from paceline.cli.errors import FAILED, Failure, told
from paceline.cli.provenance import showing
from paceline.cli.terminal.table import printable


@click.command("replay")
@click.argument("request_id")
@showing.folder_option
@showing.tenant_option
@click.option("--address", metavar="HOST:PORT", help="Of a router. [default: $PACELINE_ADDRESS, or this machine's]")
@click.option("--api-key", help="The prompt is asked as this key's tenant. [default: $PACELINE_API_KEY]")
@told
def command(*, request_id: str, folder: Path, tenant: str | None, address: str | None, api_key: str | None) -> None:
    """Ask an audited request again, with its prompt, options and seed. Exits 1 unless the same tokens come."""
    with Client(address, api_key=api_key, retry=RetryPolicy(budget_s=5.0)) as client:
        verdicts = [replay(client, answer) for answer in answers_to(folder, request_id, tenant)]
    for _, words in verdicts:
        click.echo(printable(words, "\n"))
    sys.exit(0 if all(same for same, _ in verdicts) else FAILED)


def replay(client: Client, answer: AuditedAnswer) -> tuple[bool, str]:
    """Whether the recorded tokens come again, and that in words. Raises Failure if too little was kept to ask."""
    request, recorded = answer.request, answer.tokens()
    try:
        again = client.generate(**_asked(request))
    except InvalidRequestError as error:
        return False, f"refused: {error}\nthen: {answer.outcome} {answer.end.get('message', '')}"
    tokens, whole = dict(enumerate(again.token_ids)), answer.outcome in {"stop", "length"}
    for each in recorded:
        if tokens.get(each.index) != each.id:
            where = f"departs at token {each.index}: then {each.id}, now {tokens.get(each.index, 'the end')}"
            return False, "\n".join([where, *_versions(answer, each.pairing, again)])
    if whole and recorded and len(tokens) > (length := recorded[-1].index + 1):
        return False, "\n".join([f"departs at token {length}: then the end", *_versions(answer, answer.pairing, again)])
    rest = "" if whole else f"; it ended as {answer.outcome} then, and is answered now, in {len(tokens)} tokens"
    return True, f"identical: {len(recorded)} tokens{rest}"


def _asked(request: dict[str, Any]) -> dict[str, Any]:
    if request["content"] == "hashes":
        raise Failure(f"tenant {request['tenant']} keeps hashes only: its answers can be verified, and not replayed")
    prompt = request.get("prompt") or request.get("text")
    if not (prompt or request.get("messages")):
        raise Failure(
            "it was refused before it had tokens, and its text was not kept, or too long: it can't be replayed"
        )
    options = request["options"] | {"logit_bias": dict(request["options"].get("logit_bias", ()))}
    given = {"prompt": prompt} if prompt else {"messages": request["messages"]}
    return {**given, **options, "model": request["model"], "choice": request["choice"]}


def _versions(answer: AuditedAnswer, pairing: dict[str, str], again: Generation) -> list[str]:
    request, options, lines = answer.request, answer.request["options"], []
    for name in ("fingerprint", "numerics_class"):
        then, now = pairing.get(name), getattr(again.started, name)
        lines.append(f"  {name}: the same, {now}" if then == now else f"  {name}: then {then}, now {now}")
    lines.append(f"  then: paceline {answer.router.get('version')}, config {request['config']} {request['guardrails']}")
    if "relaxed_acceptance" in options or (options.get("verification_mode") == "rejection" and options["temperature"]):
        lines.append("  with rejection or relaxed acceptance, the text depends on what was drafted")
    return lines
