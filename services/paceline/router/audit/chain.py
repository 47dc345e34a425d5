"""File layout of the audit log, and its hash chain.

    FOLDER/NAME.log (NAME.log.zst once sealed)   one line per record: HASH NUMBER JSON
    FOLDER/index/NAME.index                      see ``index``
    ANCHORS/                                     see ``anchors``

A log's first record holds its ``format_version``. Each hash is BLAKE2b-128 over the previous hash (initially the file's
name) and the rest of the line, so a changed or missing record breaks the chain. Version 2 added the links between files
and the record of expired files; the lines are laid out as in version 1.
"""

import fcntl
import hashlib
import json
import os
import re
from collections.abc import Iterable, Iterator
from compression import zstd
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from pydantic_core import PydanticSerializationError, to_json

from paceline.common.types.format_version import FORMAT_VERSION_KEY, check_format_version
from paceline.router.audit.records import Record

LOG = ".log"
COMPRESSED = ".log.zst"
FORMAT_VERSION = 2
NAME = re.compile(r"\d{8}T\d{12}-[0-9a-f]{8}")  # UTC time of creation, and a random part
NAME_TIME = "%Y%m%dT%H%M%S%f"
_VERSION = re.compile(rb'(?:^format_version |"format_version":)([1-9][0-9]{0,8})\b')
_READ_BYTES = 1 << 18


def encode(value: object) -> bytes:
    try:
        return to_json(value)  # Several times faster than json.dumps.
    except PydanticSerializationError:  # A client may send an unpaired surrogate.
        return json.dumps(value, separators=(",", ":")).encode()


@dataclass(frozen=True, slots=True)
class ChainHead:
    """The hash and number of a file's last record."""

    digest: bytes
    number: int = 0

    def extended(self, records: Iterable[Record]) -> tuple[bytes, ChainHead]:
        """Return the records' log lines and the new head."""
        digest, number, lines = self.digest, self.number, list[bytes]()
        for record in records:
            number += 1
            rest = b"%d %b\n" % (number, encode(record))
            digest = chain_hash(digest, rest)
            lines += digest, b" ", rest
        return b"".join(lines), ChainHead(digest, number)


def chain_hash(previous: bytes, rest: bytes) -> bytes:
    return hashlib.blake2b(previous + rest, digest_size=16).hexdigest().encode()


def parse_line(line: bytes) -> Record:
    """Return the line's record, or an empty one if the line is malformed."""
    try:
        record = json.loads(line.split(b" ", 2)[-1])
    except ValueError, RecursionError:
        return {}
    return record if isinstance(record, dict) else {}


def open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o640)


def list_log_files(folder: Path) -> dict[str, Path]:
    """Map log names to paths, oldest first. Files with other names are not Paceline's, and must be left alone."""
    result = {
        path.name.removesuffix(suffix): path for suffix in (LOG, COMPRESSED) for path in folder.glob(f"*{suffix}")
    }
    return {name: result[name] for name in sorted(filter(NAME.fullmatch, result))}


def created_at(name: str) -> float:
    """Return the Unix time in a log's name, or 0 if it is not a date."""
    try:
        return datetime.strptime(name.partition("-")[0], NAME_TIME).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return 0.0


def is_being_written(path: Path) -> bool:
    """Return whether a router holds the file's lock, which the kernel releases if the router is killed."""
    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def check_version(name: str, first_line: bytes) -> None:
    """Match the version as text, so that a newer format is recognised even if it lays out its lines differently."""
    if (match := _VERSION.search(first_line)) and int(match[1]) > FORMAT_VERSION:
        check_format_version(name, {FORMAT_VERSION_KEY: int(match[1])}, FORMAT_VERSION)


class CorruptFile(OSError):
    """A compressed log file cannot be decompressed."""


def read_log_lines(path: Path) -> Iterator[bytes]:
    """Yield a log file's lines, except a last one that is still being written.

    Raises OSError if reading or decompression fails, and InvalidRequest for a newer format version.
    """
    if not path.exists() and path.suffix == LOG:  # It was compressed after it was listed.
        path = path.with_suffix(COMPRESSED)
    with path.open("rb", _READ_BYTES) as file:
        try:
            lines = zstd.open(file) if path.name.endswith(COMPRESSED) else file
            if (header := lines.readline()).endswith(b"\n"):
                check_version(path.name, header)
                yield header
                for line in lines:
                    if not line.endswith(b"\n"):
                        return
                    yield line
        except (zstd.ZstdError, EOFError) as error:
            raise CorruptFile(f"{path.name} cannot be decompressed: {error}") from error
