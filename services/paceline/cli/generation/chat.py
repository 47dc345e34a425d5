"""``paceline chat``."""

from __future__ import annotations

import contextlib
import sys
from typing import Any

import click
from paceline_client import Client, GenerateOptions, InvalidRequestError
from paceline_client import PacelineError as ClientError

from paceline.cli.common.ingress_tls import IngressTls
from paceline.cli.common.streaming import (
    INTERACTIVE_RETRY,
    StreamedOutput,
    build_request,
    format_summary,
    generation_options,
    show,
    stdout_uses_color,
)
from paceline.terminal.controls import escape_controls
from paceline.terminal.errors import INTERRUPTED, BadInput, handle_cli_errors, reading
from paceline.terminal.paint import legend
from paceline.types.chat import CONTEXT_LIMIT, NO_TEMPLATE

MAX_MESSAGES = 200
_HELP = "/reset clears the history, /quit exits; Ctrl-C cancels a response, twice exits"


@click.command("chat")
@generation_options
@click.option("--system", help="System prompt.")
@handle_cli_errors
def command(
    *,
    address: str | None,
    api_key: str | None,
    tls: IngressTls,
    no_color: bool,
    system: str | None,
    **options: Any,
) -> None:
    """Chat with a model interactively. Each request includes as much of the history as fits in the context.

    /reset clears the history and /quit exits. Ctrl-C cancels a response; press it twice to exit.
    """
    with contextlib.suppress(ImportError):
        import readline  # noqa: F401, PLC0415  # line editing and history for input(), where Python was built with it
    color = stdout_uses_color(not no_color)
    if sys.stdin.isatty():
        click.echo(_HELP, err=True)
        if color:
            click.echo(legend(), err=True, color=True)
    with Client(address, api_key=api_key, credentials=tls.credentials, retry=INTERACTIVE_RETRY) as client:
        Chat(client, build_request(**options), system, color=color).run()


class Chat:
    def __init__(self, client: Client, request: GenerateOptions, system: str | None, *, color: bool) -> None:
        self._client = client
        self._request = request
        self._color = color
        self._system_messages = [{"role": "system", "content": system}] if system else []
        self._messages: list[dict[str, str]] = []
        self._interrupts = 0  # consecutive Ctrl-C presses

    def run(self) -> None:
        """Run until end of input, /quit, or two consecutive Ctrl-C presses."""
        while self._interrupts < 2:
            try:
                with reading("standard input"):
                    line = input("> " if sys.stdin.isatty() else "").strip()
            except EOFError:
                return
            except KeyboardInterrupt:
                self._interrupted("press Ctrl-C again to exit")
                continue
            if line == "/quit":
                return
            if line:
                self._handle_line(line)
        sys.exit(INTERRUPTED)

    def _handle_line(self, line: str) -> None:
        if line == "/reset":
            self._messages.clear()
            click.echo("history cleared", err=True)
        elif line.startswith("/"):
            click.echo(f"{line.split(maxsplit=1)[0]}: expected /reset or /quit; {_HELP}", err=True)
        else:
            self._respond(line)

    def _respond(self, line: str) -> None:
        messages = [*self._messages, {"role": "user", "content": line}][-MAX_MESSAGES:]
        try:
            messages, output = self._show_response(messages)
        except ClientError as error:
            if NO_TEMPLATE in str(error):
                remedy = "continue a text with `paceline generate --raw TEXT`, or serve it with --chat-template FILE"
                raise BadInput(f"{NO_TEMPLATE}; {remedy}") from error
            click.echo(escape_controls(f"Error: {error}"), err=True)
            return
        self._interrupts = 0
        if output.interrupted:
            self._interrupted("cancelled; press Ctrl-C again to exit")
        click.echo(format_summary(output), err=True)
        # The partial text of a cancelled response stays in the history.
        self._messages = [*messages, {"role": "assistant", "content": output.text}]

    def _show_response(self, messages: list[dict[str, str]]) -> tuple[list[dict[str, str]], StreamedOutput]:
        """Return the latest messages that fit in the context, and the response to them."""
        kept = messages
        while True:
            self._request["messages"] = [*self._system_messages, *kept]
            try:
                output = show(self._client.stream(**self._request), color=self._color)
                break
            except InvalidRequestError as error:
                if CONTEXT_LIMIT not in str(error):
                    raise
                if len(kept) == 1:
                    raise InvalidRequestError(f"{error}. Send a shorter message; the history is unchanged") from error
            # Dropping half of the turns leaves room for the next ones, which then find their prefix cached.
            num_turns = len(kept) // 2
            kept = kept[-(num_turns // 2 * 2 + 1) :]
        if num_dropped := len(messages) - len(kept):
            click.echo(f"the oldest {num_dropped} messages no longer fit and were dropped; /reset clears all", err=True)
        return kept, output

    def _interrupted(self, message: str) -> None:
        self._interrupts += 1
        click.echo(f"\n{message}", err=True)
