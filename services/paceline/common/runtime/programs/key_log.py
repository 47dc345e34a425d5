"""Keeps a stale SSLKEYLOGFILE, which is only a debugging aid, from stopping a command."""

import os
import sys

_VARIABLE = "SSLKEYLOGFILE"


def ignore_unwritable_key_log() -> None:
    """Unset the variable, for child processes too, if its file cannot be written.

    Python opens the file for every default TLS context, and Ray's dependencies create one when they are imported.
    """
    path = os.environ.get(_VARIABLE)
    if not path:
        return
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK, 0o600))
    except OSError as error:
        del os.environ[_VARIABLE]
        sys.stderr.write(f"warning: ignoring {_VARIABLE}: {path}: {error.strerror}\n")
