"""The progress display of ``paceline serve`` while its processes start."""

import io
import os
import sys
import time
from contextlib import suppress
from typing import IO, cast

from rich.console import Console

from paceline.common.runtime.programs.locales import encode_output, is_utf8
from paceline.common.runtime.programs.process import NOTE
from paceline.common.runtime.programs.reminders import Reminders
from paceline.local.child import ChildState


class _LossyStderr:
    """Drops what cannot be written. A closed terminal or a full disk must not interrupt a restart or a shutdown."""

    def __init__(self) -> None:
        self._stream = sys.stderr
        self.encoding = self._stream.encoding or "utf-8"
        self.isatty = self._stream.isatty

    def write(self, text: str) -> None:
        with suppress(OSError):
            try:  # unbuffered, or Python would try again at its exit, and change the exit code
                os.write(self._stream.fileno(), encode_output(text, self.encoding))
            except io.UnsupportedOperation:  # it is not a file
                self._stream.write(text)

    def flush(self) -> None:
        with suppress(OSError):
            self._stream.flush()


class StartProgress:
    """Reports process state changes on stderr, with a spinner on a terminal while any process is loading."""

    def __init__(self, start_s: float) -> None:
        self._began = start_s
        self._loading: dict[str, float] = {}  # process name -> start time
        self._warned: set[str] = set()
        self._console = Console(file=cast(IO[str], _LossyStderr()), highlight=False)
        self._status = self._console.status("", spinner="dots" if is_utf8(self._console.encoding) else "line")
        self.reminders = Reminders(self.note, "preparing the models")

    def __call__(self, name: str, state: ChildState, detail: str) -> None:
        if state is ChildState.STARTING and detail:
            if detail.startswith(NOTE):
                self.event(name, detail.removeprefix(NOTE))
            else:
                self._warn(detail)
            return
        now = time.monotonic()
        since = self._loading.pop(name, None)
        if state is ChildState.STARTING:
            self._loading[name] = now
        first = detail.partition("\n")[0]
        elapsed = f" after {now - since:.1f} s" if since is not None and state is ChildState.READY else ""
        line = f"{now - self._began:6.1f} s  {name}: {state.value}{elapsed}{f' ({first})' if first else ''}"
        self.note(line)
        if self._loading:
            activity = f"loading {', '.join(self._loading)}"
            self.reminders.begin(activity, since_s=min(self._loading.values()))
            self._status.update(activity)
            if self._console.is_terminal:  # elsewhere it would draw nothing, and still take CPU time
                self._status.start()
        else:
            self.stop()

    def event(self, name: str, text: str) -> None:
        self.note(f"{time.monotonic() - self._began:6.1f} s  {name}: {text}")

    def note(self, text: str) -> None:
        self.reminders.postpone()
        self._console.print(text, emoji=False, markup=False, soft_wrap=True)

    def _warn(self, text: str) -> None:
        """Print each distinct warning once, however many processes report it."""
        if text not in self._warned:
            self._warned.add(text)
            self._console.print(f"warning: {text}", markup=False, soft_wrap=True, style="yellow")

    def stop(self) -> None:
        self._status.stop()
