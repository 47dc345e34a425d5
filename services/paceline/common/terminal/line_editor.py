"""Reads messages of one or more lines from a terminal. It is slow to import."""

from prompt_toolkit import PromptSession
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.output import create_output
from prompt_toolkit.output.vt100 import Vt100_Output

from paceline.common.terminal.blocks import is_open_block


class LineEditor:
    """Enter sends the text, except within a paste or a block. Alt+Enter starts a new line.

    The history stays in memory, because users do not expect their prompts to be stored.
    """

    def __init__(self) -> None:
        keys = KeyBindings()
        keys.add("enter")(_send_or_continue)
        keys.add("escape", "enter")(_new_line)
        output = create_output(always_prefer_tty=True)  # stdout may be a file that collects the responses
        if isinstance(output, Vt100_Output):
            output.enable_cpr = False  # only menus need the cursor's position, and some terminals never report it
        self._session: PromptSession[str] = PromptSession(
            "> ", multiline=True, prompt_continuation=". ", key_bindings=keys, output=output
        )

    def read(self) -> str:
        """Raises EOFError for Ctrl-D and KeyboardInterrupt for Ctrl-C."""
        return self._session.prompt()


def _send_or_continue(event: KeyPressEvent) -> None:
    if is_open_block(event.current_buffer.text):
        _new_line(event)
    else:
        event.current_buffer.validate_and_handle()


def _new_line(event: KeyPressEvent) -> None:
    event.current_buffer.newline(copy_margin=False)
