"""Ends a server with the benchmark, so that a killed run leaves none to hold memory and disturb the next."""

import shutil
import threading
from collections.abc import Sequence


def tethered(command: Sequence[str]) -> list[str]:
    """Return a command that gets SIGTERM when this process ends, where util-linux can arrange that."""
    # Linux sends the signal when the starting thread ends, and only the main thread lasts.
    if shutil.which("setpriv") and threading.current_thread() is threading.main_thread():
        return ["setpriv", "--pdeathsig", "TERM", *command]
    return list(command)
