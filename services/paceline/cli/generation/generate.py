"""``paceline generate``."""

import dataclasses
import json
import os
import sys
from pathlib import Path
from typing import Any

import click
from paceline_client import Client, InvalidRequestError, Message, Stream

from paceline.cli.common.ingress_tls import IngressTls
from paceline.cli.common.streaming import (
    INTERACTIVE_RETRY,
    StreamedOutput,
    build_request,
    generation_options,
    metrics_json,
    print_summary,
    show,
    stdout_uses_color,
)
from paceline.common.files.schemas import read_schema
from paceline.common.terminal.errors import INTERRUPTED, BadInput, handle_cli_errors, reading
from paceline.common.terminal.json_output import print_json
from paceline.common.types.chat import NO_TEMPLATE
from paceline.common.types.errors import Described, InvalidRequest, reason_of
from paceline.common.types.images import FILE_FORMATS, MAX_FILE_BYTES

MAX_PROMPT_CHARS = 4_000_000


@click.command("generate")
@click.argument("prompt", default="-")
@generation_options
@click.option(
    "--chat/--raw",
    default=None,
    help="Send the prompt as a user message, or as raw text without the chat template. [default: chat, or raw "
    "for a model without a template]",
)
@click.option(
    "--logprobs", type=int, help="With --json, include token log probabilities and this many top alternatives."
)
@click.option(
    "--json-schema",
    type=click.Path(allow_dash=True),
    metavar="FILE",
    help="Constrain the output to this JSON schema.",
)
@click.option(
    "--image",
    "image_files",
    type=click.Path(dir_okay=False, path_type=Path),
    multiple=True,
    metavar="FILE",
    help=f"Show the model a {FILE_FORMATS} image before the prompt. May be repeated.",
)
@click.option("--regex", metavar="PATTERN", help="Constrain the whole output to match this regular expression.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object when generation finishes.")
@handle_cli_errors
def command(
    prompt: str,
    *,
    address: str | None,
    api_key: str | None,
    tls: IngressTls,
    no_color: bool,
    chat: bool | None,
    as_json: bool,
    json_schema: str | None,
    image_files: tuple[Path, ...],
    **options: Any,
) -> None:
    """Stream a completion for PROMPT, or for stdin if PROMPT is - or omitted.

    On a terminal, colours show each token's source (accepted, corrected, bonus or target only); colour boundaries
    within a round may be estimated. Control characters are escaped there, but not in a pipe. A summary line goes to
    stderr. Ctrl-C stops and keeps the partial output.
    """
    if image_files and chat is False:
        raise BadInput("--image needs the chat template, so it cannot be combined with --raw")
    images = list(map(_read_image, image_files))
    text = _prompt(prompt)
    request = build_request(**options)
    if json_schema is not None:
        schema = read_schema(Path("/dev/stdin" if json_schema == "-" else json_schema), "--json-schema")
        request["json_schema"] = json.dumps(schema, ensure_ascii=False)
    color = stdout_uses_color(not no_color) and not as_json
    with Client(address, api_key=api_key, credentials=tls.credentials, retry=INTERACTIVE_RETRY) as client:

        def complete(*, as_chat: bool) -> tuple[Stream, StreamedOutput]:
            request["messages"] = [Message("user", text, images=images)] if as_chat else None
            stream = client.stream(None if as_chat else text, **request)
            return stream, show(stream, color=color, write=_discard if as_json else None)

        try:
            stream, output = complete(as_chat=chat is not False)
        except InvalidRequestError as error:
            if NO_TEMPLATE not in str(error) or images:
                raise
            if chat:
                raise BadInput(f"{NO_TEMPLATE}; use --raw, or serve it with --chat-template FILE") from error
            click.echo(f"{NO_TEMPLATE}, so it continues the text, as with --raw", err=True)
            stream, output = complete(as_chat=False)
    if as_json:
        print_json(_to_json(stream, output))
    else:
        print_summary(output, color=color)
    if output.interrupted:
        sys.exit(INTERRUPTED)


def _prompt(prompt: str) -> str:
    if prompt != "-":
        return prompt
    if sys.stdin.isatty():
        click.echo("prompt (end with Ctrl-D):", err=True)
    with reading("PROMPT"):
        text = sys.stdin.read(MAX_PROMPT_CHARS + 1)
    if not 0 < len(text) <= MAX_PROMPT_CHARS:
        raise InvalidRequest(
            "PROMPT",
            expected=f"1 to {MAX_PROMPT_CHARS} characters on standard input",
            got=Described("more" if text else "none"),
            hint="give the prompt as an argument or pipe it in",
        )
    return text


def _read_image(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            content, num_bytes = file.read(MAX_FILE_BYTES + 1), os.fstat(file.fileno()).st_size
    except OSError as error:
        raise InvalidRequest("--image", problem=f"{path} cannot be read: {reason_of(error)}") from error
    if not content:
        raise InvalidRequest("--image", problem=f"{path} is empty")
    if len(content) > MAX_FILE_BYTES:
        size = f"has {num_bytes / (1 << 20):.1f} MiB" if num_bytes else "is too large"  # a pipe has no size
        problem = f"{path} {size}, and the limit is {MAX_FILE_BYTES >> 20} MiB"
        raise InvalidRequest("--image", problem=problem, hint="scale the image down")
    return content


def _discard(text: str) -> None:
    """Drop streamed text, because --json prints everything at the end."""


def _to_json(stream: Stream, output: StreamedOutput) -> dict[str, Any]:
    started, finish, usage = stream.started, stream.finish, stream.usage
    return {
        "text": output.text,
        "request_id": started.request_id if started else None,
        "model": started.model if started else None,
        "seed": started.seed if started else None,
        "finish_reason": finish.reason.value if finish else None,
        "usage": dataclasses.asdict(usage) if usage else None,
        "tokens": [{**dataclasses.asdict(token), "source": token.source.value} for token in stream.received.tokens],
        "speculation": metrics_json(output.speculation) if output.speculation else None,
        "seconds": output.seconds,
        "first_token_s": output.first_token_s,
        "tokens_per_second": output.tokens_per_second,
        "interrupted": output.interrupted,
        "unaudited": output.unaudited,
    }
