"""Model output cannot control a terminal, and reaches a pipe unchanged."""

import json
import os
import pty
import subprocess
import sys
from contextlib import suppress

import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.common.terminal.controls import escape_controls

from tests.support.waiting import PATIENCE_S
from tests.unit.cli.cli_scripted import ACCEPTED, Scripted, completed, started, tokens

PIECES = ["a\x1b", "]0;T\x07\x1b[", "2J\x1b[31m\x9b\u202e\rb"]


def script(request, context):
    yield started()
    for index, piece in enumerate(PIECES):
        yield tokens(index, piece, ACCEPTED)
    yield completed(len(PIECES))


def on_terminal(*arguments):
    reader, terminal = pty.openpty()
    with Scripted(script) as server, open(reader, "rb", buffering=0) as screen:
        command = [sys.executable, "-m", "paceline.cli.main", *arguments, "--no-color", "--address", server.address]
        subprocess.run(command, input=b"hello\n", stdout=terminal, timeout=PATIENCE_S, check=True)
        os.close(terminal)
        shown = b""
        with suppress(OSError):  # Linux reports the end of a terminal's output as EIO.
            while data := screen.read(4096):
                shown += data
    return shown.decode().removesuffix("\r\n")


@pytest.mark.parametrize("command", ["generate", "chat"])
def test_control_characters_are_escaped_on_a_terminal(command):
    assert on_terminal(command) == r"a\x1b]0;T\x07\x1b[2J\x1b[31m\x9b\u202e\rb"


def test_json_on_a_terminal_keeps_its_value():
    shown = on_terminal("generate", "--json")
    assert (shown.isprintable(), json.loads(shown)["text"]) == (True, "".join(PIECES))


def test_piped_output_is_unchanged():
    with Scripted(script) as server:
        result = CliRunner().invoke(paceline, ["generate", "x", "--address", server.address])
    assert result.stdout_bytes == "".join([*PIECES, "\n"]).encode()


def test_ordinary_text_is_not_escaped():
    text = "a\tb\n👩\u200d💻 می\u200cروم\u00a0\u200f"
    assert escape_controls(text) == text
