"""Handles signals that pytest inherits as ignored: SIGHUP under nohup, and SIGINT in a shell's background jobs."""

import signal
import sys
from collections.abc import Sequence

_IGNORE = """
import os, signal, sys
signal.signal(int(sys.argv[1]), signal.SIG_IGN)
os.execv(sys.argv[2], sys.argv[2:])
"""


def restore_for_children() -> None:
    """Give child processes default signal handling even if pytest ignores a signal.

    Children inherit SIG_IGN, and Python raises no KeyboardInterrupt if it starts with SIGINT ignored. Handlers are not
    inherited, so a no-op handler keeps pytest ignoring the signal while children start as if from a terminal.
    """
    for signum in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        if signal.getsignal(signum) is signal.SIG_IGN:
            signal.signal(signum, lambda *_: None)


def ignoring(signum: signal.Signals, command: Sequence[str]) -> list[str]:
    """Wrap ``command`` so that it starts with the signal ignored."""
    return [sys.executable, "-I", "-S", "-c", _IGNORE, str(int(signum)), *command]
