"""``paceline replay``."""

import secrets
import sys
from pathlib import Path
from typing import Any

import click
from paceline_client import Client, Generation, InvalidRequestError, NotFoundError, RetryPolicy, Speculation

from paceline.cli.common.ingress_tls import IngressTls, tls_options
from paceline.cli.common.options import address_option
from paceline.cli.provenance import render
from paceline.common.terminal.errors import FAILED, handle_cli_errors
from paceline.common.terminal.table import printable
from paceline.common.types.capabilities import UP_TO_ROUNDING
from paceline.common.types.images import MARKER
from paceline.common.types.requests import REPLAY_CONTENT, REPLAY_OF
from paceline.router.audit.reading import AuditedResponse
from paceline.router.audit.records import hash_tokens


@click.command("replay")
@click.argument("request_id")
@render.folder_option
@render.anchors_option
@render.tenant_option
@address_option
@click.option("--api-key", help="API key; the request runs as this key's tenant. [default: $PACELINE_API_KEY]")
@tls_options
@handle_cli_errors
def command(
    *,
    request_id: str,
    folder: Path,
    anchors: str | None,
    tenant: str | None,
    address: str | None,
    api_key: str | None,
    tls: IngressTls,
) -> None:
    """Rerun an audited request with its prompt, options and seed. Exits 0 only if it reproduces recorded tokens.

    The rerun is logged as a replay, without text unless the original was logged with text.
    """
    responses = render.look_up(folder, anchors, request_id, tenant)
    render.require_verified(response.findings for response in responses)
    all_same = True
    with Client(address, api_key=api_key, credentials=tls.credentials, retry=RetryPolicy(budget_s=5.0)) as client:
        for response in responses:
            same, report = replay(client, response)
            label = f"tenant {response.request['tenant']}, choice {response.request['choice']}: "
            click.echo(printable(label + report if len(responses) > 1 else report, "\n"))
            all_same &= same
    sys.exit(0 if all_same else FAILED)


def replay(client: Client, response: AuditedResponse) -> tuple[bool, str]:
    """Return whether recorded tokens are reproduced, and a report."""
    request = response.request
    recorded = response.tokens()
    if obstacle := _obstacle(request):
        return False, obstacle
    try:
        rerun = client.generate(**_request_arguments(request, answered=bool(recorded)) | _ending(response))
    except (InvalidRequestError, NotFoundError) as error:
        outcome = f"recorded: {response.outcome} {response.end.get('message', '')}"
        return False, "\n".join([f"refused: {error}", outcome, *_class_advice(response, None)])
    now = f"originally ended as {response.outcome}, now completes with {len(rerun.tokens)} tokens"
    if not recorded:
        return False, f"nothing to compare: no token was recorded; {now}"
    advice = _class_advice(response, rerun.started.numerics_class)
    if difference := _first_difference(response, rerun):
        where, pairing = difference
        return False, "\n".join([where, *_version_diff(client, response, pairing, rerun), *advice])
    identical = f"identical: {len(recorded)} tokens{'' if _finished(response) else f'; {now}'}"
    return True, "\n".join([identical, *advice])


def _obstacle(request: dict[str, Any]) -> str:
    """Return why a request cannot be sent again, if it cannot."""
    if request["content"] == "hashes":
        hint = "`paceline audit --token-ids` checks an output against its hash"
        return f"tenant {request['tenant']} keeps hashes only, so its requests cannot be replayed; {hint}"
    if request.get("images") or MARKER.search(str(request.get("messages"))):
        return "cannot replay: the request had images, whose pixels are never recorded"
    if request.get("prompt_options", {}).get("chat_ending") and not request["prompt_hash"]:
        return "cannot replay: it was rejected before tokenisation, and only the HTTP API can continue a message"
    if not any(map(request.get, ("prompt", "text", "messages"))):
        return "cannot replay: it was rejected before tokenisation, and its text was too long or not logged"
    return ""


def _class_advice(response: AuditedResponse, served: str | None) -> list[str]:
    """Say which numerics class the record needs and how to get it, unless it is the one served."""
    needed = response.numerics_classes
    if needed in ([], [served]):
        return []
    mismatch = f"  only numerics class {', then '.join(needed)} is sure to reproduce this record"
    if served:
        mismatch += f"; the server has {served}"
    if len(needed) > 1:
        return [mismatch, "  the response changed class in a failover; serve the first to check the tokens before that"]
    version, time = response.router.get("version"), render.format_time(response.request["time"])
    return [
        mismatch,
        f"  to get that class, run paceline {version} as deployed at {time} UTC, with the same weights,",
        "  engine settings, libraries and processor type; check it with `paceline status`, and pass its --address",
    ]


def _finished(response: AuditedResponse) -> bool:
    return response.outcome in {"stop", "length"}


def _first_difference(response: AuditedResponse, rerun: Generation) -> tuple[str, dict[str, str]] | None:
    """Describe where the outputs differ, and return the pairing that was in effect there."""
    recorded, rerun_ids = response.tokens(), dict(enumerate(rerun.token_ids))
    for token in recorded:
        if rerun_ids.get(token.index) != token.id:
            current = rerun_ids.get(token.index, "end of output")
            return f"diverges at token {token.index}: recorded {token.id}, now {current}", token.pairing
    if not _finished(response) or hash_tokens(rerun.token_ids) == response.end.get("answer_hash"):
        return None
    if len(rerun_ids) > len(recorded) == recorded[-1].index + 1:
        return f"diverges at token {len(recorded)}: recorded end of output", response.pairing
    return "diverges: the tokens in this log match, but the hash of the whole output does not", response.pairing


def _request_arguments(request: dict[str, Any], *, answered: bool) -> dict[str, Any]:
    options = request["options"] | {"logit_bias": dict(request["options"].get("logit_bias", ()))}
    prompt = request.get("prompt") or request.get("text")
    given = {"prompt": prompt} if prompt else {"messages": request["messages"]}
    if "prompt_options" in request and not request["prompt_hash"]:  # a resolved prompt already reflects them
        given |= request["prompt_options"]
    if request.get("salted"):  # the salt is not recorded, and the prompt must stay out of the shared caches
        given["cache_salt"] = secrets.token_hex()
    # Without continuations, the output cannot become drafts for the tenant that replays it.
    speculation = Speculation(continuations=False)
    # Otherwise the drafter, which may have been retired since, cannot affect the result. Older logs do not name it.
    if (not answered or _depends_on_drafts(options)) and "max_draft_tokens" in request:
        speculation = Speculation(
            request["speculation"], request["max_draft_tokens"], request.get("drafter", ""), continuations=False
        )
        given["prediction"] = request.get("prediction")
    baggage = {REPLAY_OF: request["request_id"], REPLAY_CONTENT: request["content"]}
    routing = {"model": request["model"], "choice": request["choice"], "speculation": speculation, "baggage": baggage}
    return {**given, **options, **routing}


def _ending(response: AuditedResponse) -> dict[str, Any]:
    """End the rerun by its length. It is a plain completion, whose stop strings would also match in the reasoning."""
    options, recorded = response.request["options"], response.tokens()
    if not (options.get("stop") and response.request.get("answer_stops") and recorded):
        return {}
    length = recorded[-1].index + 1
    return {"stop": (), "max_tokens": length, "min_tokens": min(options.get("min_tokens", 0), length)}


def _depends_on_drafts(options: dict[str, Any]) -> bool:
    sampled = options.get("verification_mode") == "rejection" and options.get("temperature")
    return bool(sampled) or "relaxed_acceptance" in options


def _version_diff(client: Client, response: AuditedResponse, pairing: dict[str, str], rerun: Generation) -> list[str]:
    request = response.request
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
    if _depends_on_drafts(request["options"]):
        lines.append("  with rejection or relaxed acceptance, the text depends on what was drafted")
    if any(model.id == rerun.started.model and not model.identical_text for model in client.models()):
        lines.append(f"  this engine is {UP_TO_ROUNDING}: another batch can decide a near-tie differently")
    return lines
