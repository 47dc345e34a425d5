"""``paceline replay``."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click
from paceline_client import Client, Generation, InvalidRequestError, RetryPolicy

from paceline.audit.reading import AuditedResponse, find_responses
from paceline.cli.errors import FAILED, Failure, handle_cli_errors
from paceline.cli.options import address_option
from paceline.cli.provenance import render
from paceline.cli.terminal.table import printable
from paceline.types.capabilities import UP_TO_ROUNDING


@click.command("replay")
@click.argument("request_id")
@render.folder_option
@render.tenant_option
@address_option
@click.option("--api-key", help="API key; the request runs as this key's tenant. [default: $PACELINE_API_KEY]")
@handle_cli_errors
def command(*, request_id: str, folder: Path, tenant: str | None, address: str | None, api_key: str | None) -> None:
    """Rerun an audited request with its prompt, options and seed. Exits 1 if the tokens differ."""
    with Client(address, api_key=api_key, retry=RetryPolicy(budget_s=5.0)) as client:
        results = [replay(client, response) for response in find_responses(folder, request_id, tenant)]
    for _, report in results:
        click.echo(printable(report, "\n"))
    sys.exit(0 if all(same for same, _ in results) else FAILED)


def replay(client: Client, response: AuditedResponse) -> tuple[bool, str]:
    """Return whether the recorded tokens are reproduced, and a report. Raises Failure if the log lacks the prompt."""
    request = response.request
    recorded = response.tokens()
    try:
        rerun = client.generate(**_request_arguments(request))
    except InvalidRequestError as error:
        return False, f"refused: {error}\nrecorded: {response.outcome} {response.end.get('message', '')}"
    rerun_ids = dict(enumerate(rerun.token_ids))
    finished = response.outcome in {"stop", "length"}
    for token in recorded:
        if rerun_ids.get(token.index) != token.id:
            current = rerun_ids.get(token.index, "end of output")
            where = f"diverges at token {token.index}: recorded {token.id}, now {current}"
            return False, "\n".join([where, *_version_diff(client, response, token.pairing, rerun)])
    if finished and recorded and len(rerun_ids) > (length := recorded[-1].index + 1):
        where = f"diverges at token {length}: recorded end of output"
        return False, "\n".join([where, *_version_diff(client, response, response.pairing, rerun)])
    rest = "" if finished else f"; originally ended as {response.outcome}, now completes with {len(rerun_ids)} tokens"
    return True, f"identical: {len(recorded)} tokens{rest}"


def _request_arguments(request: dict[str, Any]) -> dict[str, Any]:
    if request["content"] == "hashes":
        raise Failure(f"tenant {request['tenant']} keeps hashes only, so its requests cannot be replayed")
    prompt = request.get("prompt") or request.get("text")
    if not (prompt or request.get("messages")):
        raise Failure("cannot replay: it was rejected before tokenisation, and its text was too long or not logged")
    options = request["options"] | {"logit_bias": dict(request["options"].get("logit_bias", ()))}
    given = {"prompt": prompt} if prompt else {"messages": request["messages"]}
    return {**given, **options, "model": request["model"], "choice": request["choice"]}


def _version_diff(client: Client, response: AuditedResponse, pairing: dict[str, str], rerun: Generation) -> list[str]:
    request = response.request
    options = request["options"]
    lines = []
    for name in ("fingerprint", "numerics_class"):
        recorded = pairing.get(name)
        current = getattr(rerun.started, name)
        lines.append(
            f"  {name}: unchanged, {current}"
            if recorded == current
            else f"  {name}: recorded {recorded}, now {current}"
        )
    lines.append(
        f"  recorded: paceline {response.router.get('version')}, config {request['config']} {request['guardrails']}"
    )
    if "relaxed_acceptance" in options or (options.get("verification_mode") == "rejection" and options["temperature"]):
        lines.append("  with rejection or relaxed acceptance, the text depends on what was drafted")
    if any(model.id == rerun.started.model and not model.identical_text for model in client.models()):
        lines.append(f"  this engine is {UP_TO_ROUNDING}: another batch can decide a near-tie differently")
    return lines
