"""``paceline chat``."""

import re
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import click
from paceline_client import Client, GenerateOptions, InvalidRequestError, Model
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
from paceline.common.terminal.blocks import message_in
from paceline.common.terminal.controls import escape_controls
from paceline.common.terminal.errors import INTERRUPTED, BadInput, Failure, handle_cli_errors, reading, require
from paceline.common.terminal.paint import legend
from paceline.common.terminal.table import printable
from paceline.common.types.chat import CONTEXT_LIMIT, NO_TEMPLATE

MAX_MESSAGES = 200
_COMMAND = re.compile(r"/[\w?]+( .*)?")  # a path, a comment of code or several lines are a message
_QUIT = ("/quit", "/exit", "/bye")
_HELP = '''\
/reset, /clear      forget the conversation
/quit, /exit, /bye  exit, as does Ctrl-D
/help, /?           show this list
"""                 begin and end a message of several lines, or one that starts with /
Alt+Enter           start a new line; pasted lines also stay in one message
Up, Down, Ctrl-R    recall or search this session's messages
Ctrl-C              cancel a response; press it twice to exit'''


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

    On a terminal, a message can have several lines: paste them, press Alt+Enter, or put them between triple quotes.
    /help lists the commands and keys. From a pipe, each line is a message.
    """
    color = stdout_uses_color(not no_color)
    request = build_request(**options)
    with Client(address, api_key=api_key, credentials=tls.credentials, retry=INTERACTIVE_RETRY) as client:
        chat = Chat(client, request, system, color=color)
        if not sys.stdin.isatty():
            chat.run(_read_piped_line)
            return
        model = _describe_model(client.models(timeout=INTERACTIVE_RETRY.budget_s), options["model"])
        click.echo(f"chatting with {printable(model)}; /help lists the commands, /quit exits", err=True)
        if color:
            click.echo(legend(), err=True, color=True)
        chat.run(_terminal_reader())


def _describe_model(listed: Sequence[Model], requested: str) -> str:
    """Name the model that will answer. Raises if a request that names none would fail."""
    names = [model.id for model in listed]
    if not names:
        raise Failure("the router has no model yet; see `paceline status`")
    if requested:  # some aliases are not listed, so only a request can tell whether it is wrong
        return requested if requested in names else f"{requested} (the router lists {', '.join(names)})"
    defaults = [model for model in listed if model.is_default_route] or [one for one in listed if not one.routes_to]
    if len(defaults) != 1:
        raise BadInput(f"the router has several models; choose one with --model: {', '.join(names)}")
    return defaults[0].id


class Entry(NamedTuple):
    text: str
    is_command: bool


def _read_piped_line() -> Entry:
    with reading("standard input"):
        line = input().strip()
    return Entry(line, is_command=line.startswith("/"))


def _terminal_reader() -> Callable[[], Entry]:
    require("prompt_toolkit", extra="cli")
    from paceline.common.terminal.line_editor import LineEditor  # noqa: PLC0415  # slow to import

    editor = LineEditor()

    def read() -> Entry:
        typed = editor.read()
        return Entry(message_in(typed), is_command=_COMMAND.fullmatch(typed.strip()) is not None)

    return read


class Chat:
    def __init__(self, client: Client, request: GenerateOptions, system: str | None, *, color: bool) -> None:
        self._client = client
        self._request = request
        self._color = color
        self._system_messages = [{"role": "system", "content": system}] if system else []
        self._messages: list[dict[str, str]] = []
        self._interrupts = 0  # consecutive Ctrl-C presses

    def run(self, read: Callable[[], Entry]) -> None:
        """Run until end of input, /quit, or two consecutive Ctrl-C presses."""
        while self._interrupts < 2:
            try:
                text, is_command = read()
            except EOFError:
                return
            except KeyboardInterrupt:
                self._interrupted("press Ctrl-C again to exit")
                continue
            if is_command and text in _QUIT:
                return
            if is_command:
                self._run_command(text)
            elif text:
                self._respond(text)
        sys.exit(INTERRUPTED)

    def _run_command(self, line: str) -> None:
        if line in ("/reset", "/clear"):
            self._messages.clear()
            click.echo("history cleared", err=True)
        elif line in ("/help", "/?"):
            click.echo(_HELP, err=True)
        else:
            name = printable(line.split(maxsplit=1)[0])
            click.echo(f"{name}: expected /reset or /quit; /help lists the commands and keys", err=True)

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
