"""File layout of the audit log, and verification of its hash chain.

    FOLDER/NAME.log (NAME.log.zst once sealed)   one line per record: HASH NUMBER JSON
    ANCHORS/NAME.anchor                          "format_version N", then one line per fsync: HASH NUMBER open|sealed

A log's first record holds its ``format_version``. Each hash is BLAKE2b-128 over the previous hash (initially the file's
name) and the rest of the line, so a changed or missing record breaks the chain. Truncating, deleting or rewriting a
whole file does not; the anchors detect that. An attacker who can rewrite both folders can forge a log, so keep the
anchors on append-only storage.
"""

from __future__ import annotations

import hashlib
import io
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import zstandard
from pydantic_core import PydanticSerializationError, to_json

from paceline.audit.records import Record
from paceline.types.errors import InvalidRequest
from paceline.types.format_version import FORMAT_VERSION_KEY, check_format_version

LOG = ".log"
COMPRESSED = ".log.zst"
ANCHOR = ".anchor"
SEALED = b"sealed"
FORMAT_VERSION = 1
ANCHOR_HEADER = f"{FORMAT_VERSION_KEY} {FORMAT_VERSION}\n".encode()
_VERSION = re.compile(rb'(?:^format_version |"format_version":)([1-9][0-9]{0,8})\b')


def _encode(record: Record) -> bytes:
    try:
        return to_json(record)  # Several times faster than json.dumps.
    except PydanticSerializationError:  # A client may send an unpaired surrogate.
        return json.dumps(record, separators=(",", ":")).encode()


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
            rest = b"%d %b\n" % (number, _encode(record))
            digest = _chain_hash(digest, rest)
            lines += digest, b" ", rest
        return b"".join(lines), ChainHead(digest, number)

    def anchor(self, *, sealed: bool) -> bytes:
        return b"%b %d %b\n" % (self.digest, self.number, SEALED if sealed else b"open")


def _chain_hash(previous: bytes, rest: bytes) -> bytes:
    return hashlib.blake2b(previous + rest, digest_size=16).hexdigest().encode()


def anchor_folder(folder: Path, configured: str | Path | None) -> Path:
    return Path(configured) if configured else folder / "anchors"


def list_log_files(folder: Path) -> dict[str, Path]:
    """Map log names to paths, oldest first."""
    result = {
        path.name.removesuffix(suffix): path for suffix in (LOG, COMPRESSED) for path in folder.glob(f"*{suffix}")
    }
    return dict(sorted(result.items()))


def _check_version(name: str, first_line: bytes) -> None:
    """Match the version as text, so that a newer format is recognised even if it lays out its lines differently."""
    if match := _VERSION.search(first_line):
        check_format_version(name, {FORMAT_VERSION_KEY: int(match[1])}, FORMAT_VERSION)


def read_log_lines(path: Path) -> Iterator[bytes]:
    """Yield a log file's lines, except a last one that is still being written.

    Raises OSError if reading or decompression fails, and InvalidRequest for a newer format version.
    """
    if not path.exists():  # It was compressed after it was listed.
        path = path.with_suffix(COMPRESSED)
    with path.open("rb") as file:
        try:
            lines = io.BufferedReader(zstandard.open(file)) if path.name.endswith(COMPRESSED) else file
            complete = (line for line in lines if line.endswith(b"\n"))
            if header := next(complete, None):
                _check_version(path.name, header)
                yield header
                yield from complete
        except zstandard.ZstdError as error:
            raise OSError(f"{path.name} cannot be decompressed: {error}") from error


@dataclass(slots=True)
class FileVerification:
    """The result of verifying one log file. Field names are keys of ``paceline audit --verify --json``."""

    name: str
    records: int = 0
    unanchored: int = 0  # Records after the last anchor, whose loss could not be detected.
    dropped: int = 0  # Records that the router reported as dropped.
    findings: list[str] = field(default_factory=list)


def verify(folder: Path, anchors: Path) -> Iterator[FileVerification]:
    """Verify every log file that exists or has an anchor."""
    anchored = {path.stem for path in anchors.glob(f"*{ANCHOR}")}
    files = list_log_files(folder)
    for name in sorted(anchored | files.keys()):
        result = FileVerification(name)
        try:
            # Read the anchors before the log, because both may still be growing.
            anchor_text = (anchors / f"{name}{ANCHOR}").read_bytes() if name in anchored else b""
            _check_version(f"{name}{ANCHOR}", anchor_text.partition(b"\n")[0])
            if name not in anchored:
                result.findings.append(f"it has no anchor in {anchors}")
            if name in files:
                _verify_chain(result, read_log_lines(files[name]), [line.split() for line in anchor_text.splitlines()])
            else:
                result.findings.append("the file is missing")
        except OSError as error:
            result.findings.append(f"after record {result.records}: {error}")
        except InvalidRequest as error:
            result.findings.append(f"not verified: {error}")
        yield result


def _verify_chain(result: FileVerification, lines: Iterable[bytes], anchors: list[list[bytes]]) -> None:
    heads = {int(parts[1]): parts[0] for parts in anchors if len(parts) == 3 and parts[1].isdigit()}
    # After a changed line, either its stored hash or its recomputed hash may be the original, so both are candidates.
    previous = {result.name.encode()}
    number = 0
    for line in lines:
        digest, _, rest = line.partition(b" ")
        number_text, _, body = rest.partition(b" ")
        expected = {_chain_hash(candidate, rest) for candidate in previous}
        number += 1
        result.records += 1
        if digest not in expected:
            stored = int(number_text) if number_text.isdigit() and len(number_text) < 20 else number
            renumbered = any(_chain_hash(candidate, b"%d %b" % (number, body)) == digest for candidate in previous)
            missing = stored > number and not renumbered
            problem = f"{_describe_range(number, stored - 1)} missing" if missing else f"record {number} was changed"
            result.findings.append(problem)
            number = stored if missing else number
        elif heads.get(number, digest) != digest and not result.findings:
            result.findings.append(f"record {number} does not match its anchor: the chain was rewritten")
        elif body.startswith(b'{"kind":"gap"'):
            result.dropped += json.loads(body)["records"]
        previous = {digest} if digest in expected else {digest, min(expected)}
    last = max(heads, default=0)
    result.unanchored = max(0, number - last)
    if number < last:
        result.findings.append(f"its tail is cut off: {_describe_range(number + 1, last)} missing")
    elif number > last and any(SEALED in parts for parts in anchors):
        result.findings.append(f"{_describe_range(last + 1, number)} added after it was sealed")


def _describe_range(first: int, last: int) -> str:
    return f"record {first} is" if first == last else f"records {first} to {last} are"
