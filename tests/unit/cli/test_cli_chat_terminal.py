"""``paceline chat`` on a pseudo-terminal."""

import os
import pty
import select
import subprocess
import sys
from contextlib import closing, contextmanager, suppress

import pytest
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.terminal.blocks import is_open_block, message_in

from tests.support.waiting import PATIENCE_S
from tests.unit.cli.cli_scripted import Scripted
from tests.unit.cli.test_cli_controls import script as hostile_script

PROMPT = b"\x1b[?2004h"  # the editor turns bracketed paste on once it reads keys
CODE = "/* sum */\n\tint a;\n\n/quit"


class Terminal:
    def __init__(self, descriptor):
        self._descriptor = descriptor
        self.shown = b""

    def type_at_prompt(self, keys):
        num_prompts = self.shown.count(PROMPT)
        while self.shown.count(PROMPT) == num_prompts:
            self._read()
        os.write(self._descriptor, keys.encode())

    def read_to_end(self):
        with suppress(OSError):  # Linux reports the end of a terminal's output as EIO.
            while True:
                self._read()
        return self.shown.decode()

    def _read(self):
        assert select.select([self._descriptor], [], [], PATIENCE_S)[0], self.shown
        self.shown += os.read(self._descriptor, 4096)


@contextmanager
def chat(address, exit_code=0):
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "paceline.cli.main", "chat", "--no-color", "--address", address]
    environment = os.environ | {"TERM": "xterm"}
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment) as process:
        os.close(theirs)
        try:
            yield Terminal(ours)
            assert process.wait(PATIENCE_S) == exit_code
        finally:
            process.kill()
            os.close(ours)


def test_messages_of_several_lines_history_and_help():
    sent = {
        f"\x1b[200~{CODE}\x1b[201~\r".replace("\n", "\r"): CODE,
        '"""\r  one\r\r  two\r"""\r': "  one\n\n  two",
        "three\x1b\rfour\r": "three\nfour",
        "\x1b[A\r": "three\nfour",
        "/etc/hosts is what?\r": "/etc/hosts is what?",
    }
    with Scripted() as server, chat(server.address) as terminal:
        for keys in (*sent, "/help\r", "/hepl\r", "\x04"):
            terminal.type_at_prompt(keys)
        shown = terminal.read_to_end()
    assert [request.chat.messages[-1].content for request in server.requests] == list(sent.values())
    assert shown.startswith("chatting with m;")
    assert "Alt+Enter" in shown


def test_model_text_stays_text_and_ctrl_c_twice_exits():
    with Scripted(hostile_script) as server, chat(server.address, exit_code=130) as terminal:
        for keys in ("Hello\r", '"""unfinished\r\x03', "\x03"):
            terminal.type_at_prompt(keys)
        shown = terminal.read_to_end()
    assert len(server.requests) == 1
    assert r"a\x1b]0;T\x07" in shown
    assert "\x1b]0;T" not in shown


def test_there_is_no_prompt_without_a_server():
    with closing(Reservation("port", "127.0.0.1", 0)) as unused, chat(unused.address, exit_code=1) as terminal:
        shown = terminal.read_to_end()
    assert shown.startswith("Error: ")
    assert "paceline serve" in shown


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        (" a ", "a"),
        ('"""a"""', "a"),
        ('""""""', ""),
        ('"""', None),
        ('"""\ndef f():\n    """Doc."""', None),
        ('"""Doc."""\nimport os\n', '"""Doc."""\nimport os'),
        ('what is """?', 'what is """?'),
    ],
)
def test_blocks(typed, message):
    assert (None if is_open_block(typed) else message_in(typed)) == message
