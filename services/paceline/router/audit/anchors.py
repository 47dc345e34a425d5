"""The evidence that is kept apart from the audit log. These files are only appended to.

    ANCHORS/NAME.anchor   one line per fsync of the log file: HASH NUMBER open|sealed
    ANCHORS/expired       one line per file that retention deleted: NAME TIME REASON LAST_WRITE

Both start with the line "format_version N". A hash chain does not reveal that a file was truncated or rewritten as a
whole; its anchors do. An attacker who can rewrite both folders can forge a log.
"""

import fcntl
import os
import re
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote, unquote

from paceline.common.types.format_version import FORMAT_VERSION_KEY
from paceline.router.audit.chain import FORMAT_VERSION, ChainHead, check_version, open_private

ANCHOR = ".anchor"
EXPIRED = "expired"
_HEADER = f"{FORMAT_VERSION_KEY} {FORMAT_VERSION}\n".encode()
_ANCHOR_LINE = re.compile(rb"([0-9a-f]{32}) (\d{1,19}) (open|sealed)\b")
_EXPIRED_LINE = re.compile(
    rb"^([!-~]+) ([\d:T-]+Z) (retention_days|retention_bytes)\b(?: (\d{1,12}\.\d{3})$)?", re.MULTILINE
)


@dataclass(frozen=True, slots=True)
class Anchors:
    """The anchors of one log file."""

    hashes: dict[int, bytes] = field(default_factory=dict)  # by record number
    sealed: bool = False
    found: bool = False


@dataclass(frozen=True, slots=True)
class Expiry:
    """The deletion of a log file by retention."""

    description: str  # when and why
    written_until: float  # its last write; earlier releases recorded only the deletion, which is later


def anchor_folder(folder: Path, configured: str | Path | None) -> Path:
    return Path(configured) if configured else folder / "anchors"


def append_anchor(folder: Path, name: str, head: ChainHead, *, sealed: bool) -> None:
    _append(folder / f"{name}{ANCHOR}", b"%b %d %b\n" % (head.digest, head.number, b"sealed" if sealed else b"open"))


def read_anchors(folder: Path, name: str) -> Anchors:
    """Raises OSError, and InvalidRequest for a newer format version."""
    text = _read(folder / f"{name}{ANCHOR}")
    lines = _ANCHOR_LINE.findall(text or b"")
    sealed = any(state == b"sealed" for _, _, state in lines)
    return Anchors({int(number): digest for digest, number, _ in lines}, sealed, found=text is not None)


def append_expired(folder: Path, name: str, now: float, reason: str, last_write: float) -> None:
    when = f"{datetime.fromtimestamp(now, UTC):%Y-%m-%dT%H:%M:%SZ}"
    _append(folder / EXPIRED, f"{quote(os.fsencode(name))} {when} {reason} {last_write:.3f}\n".encode())


def read_expired(folder: Path) -> dict[str, Expiry]:
    """Return the expired files by name."""
    expired = {}
    for name, when, reason, last_write in _EXPIRED_LINE.findall(_read(folder / EXPIRED) or b""):
        with suppress(ValueError):  # A damaged line leaves its file unexplained.
            until = float(last_write) if last_write else datetime.fromisoformat(when.decode()).timestamp() + 1
            expired[unquote(name)] = Expiry(f"{when.decode()} by audit.{reason.decode()}", until)
    return expired


def _append(path: Path, line: bytes) -> None:
    with open(path, "a+b", opener=open_private) as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # O_APPEND is not atomic on NFS.
        if not (size := file.seek(0, os.SEEK_END)):
            line = _HEADER + line
        elif os.pread(file.fileno(), 1, size - 1) != b"\n":  # A full disk cut the last line short.
            line = b"\n" + line
        file.write(line)
        file.flush()
        os.fsync(file)


def _read(path: Path) -> bytes | None:
    try:
        text = path.read_bytes()
    except FileNotFoundError:
        return None
    check_version(path.name, text.partition(b"\n")[0])
    return text
