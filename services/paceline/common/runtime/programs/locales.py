"""Lets a program run in a locale whose encoding lacks some of the characters that it prints."""

import codecs
import io
import os
import sys

_HANDLER = "paceline.substitute"
_STDOUT_HANDLER = "paceline.restore_or_substitute"
# Paceline's own symbols, which would be unreadable as escapes.
_SUBSTITUTES = {"τ": "tau", "–": "-", "…": "...", "·": "|", "×": "x", "µ": "u", "→": "->"}


def restart_in_utf8_if_ascii() -> None:
    """In the C locale, Python can neither read other arguments as text nor name other files. UTF-8 extends ASCII."""
    if sys.getfilesystemencoding() == "ascii" and os.environ.get("PYTHONUTF8") != "1":
        os.environ["PYTHONUTF8"] = "1"
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606


def substitute_unencodable_output() -> None:
    """Make stdout and stderr replace or escape what their encoding lacks."""
    for stream, handler in ((sys.stdout, _STDOUT_HANDLER), (sys.stderr, _HANDLER)):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=handler)


def encode_output(text: str, encoding: str) -> bytes:
    """Encode text as ``substitute_unencodable_output`` makes stderr do."""
    return text.encode(encoding, _HANDLER)


def is_utf8(encoding: str) -> bool:
    return codecs.lookup(encoding).name == "utf-8"


def _substitute(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    char = error.object[error.start]
    return _SUBSTITUTES.get(char) or ascii(char)[1:-1], error.start + 1


def _restore_or_substitute(error: UnicodeError) -> tuple[str | bytes, int]:
    assert isinstance(error, UnicodeEncodeError)
    char = error.object[error.start]
    if "\udc80" <= char <= "\udcff":  # an undecodable byte of a path, which a script must get back
        return char.encode("ascii", "surrogateescape"), error.start + 1
    return _substitute(error)


codecs.register_error(_HANDLER, _substitute)
codecs.register_error(_STDOUT_HANDLER, _restore_or_substitute)
