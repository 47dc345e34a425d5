"""The files of an audit log, and what shows that they are as they were written.

    FOLDER/NAME.log, or NAME.log.zst once it is full    a line for each record: HASH NUMBER JSON
    ANCHORS/NAME.anchor                                 a line every so often:  HASH NUMBER; the last may say "sealed"

A hash is BLAKE2b-128 over the hash before it, or the file's name, and the rest of its line. So a changed or missing
record breaks the chain. A file that was cut short, removed, or written anew as a whole has none that is broken; these
show against its anchors. Whoever can rewrite both folders can forge a log: keep anchors where they can only be appended
to.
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
from paceline.nouns.errors import InvalidRequest
from paceline.nouns.format_version import FORMAT_VERSION_KEY, check_format_version

LOG, PACKED, ANCHOR, SEALED = ".log", ".log.zst", ".anchor", b"sealed"
FORMAT_VERSION = 1
ANCHOR_HEADER = f"{FORMAT_VERSION_KEY} {FORMAT_VERSION}\n".encode()
_VERSION = re.compile(rb'(?:^format_version |"format_version":)([1-9][0-9]{0,8})\b')


def _encoded(record: Record) -> bytes:
    try:
        return to_json(record)  # several times as fast as json's
    except PydanticSerializationError:  # half a surrogate pair, which a client may send
        return json.dumps(record, separators=(",", ":")).encode()


@dataclass(frozen=True, slots=True)
class ChainHead:
    """Where a file's chain stands."""

    digest: bytes
    number: int = 0

    def extended(self, records: Iterable[Record]) -> tuple[bytes, ChainHead]:
        """Their lines, and the head after them."""
        digest, number, lines = self.digest, self.number, list[bytes]()
        for record in records:
            number += 1
            rest = b"%d %b\n" % (number, _encoded(record))
            digest = _link(digest, rest)
            lines += digest, b" ", rest
        return b"".join(lines), ChainHead(digest, number)

    def anchor(self, *, sealed: bool) -> bytes:
        return b"%b %d %b\n" % (self.digest, self.number, SEALED if sealed else b"open")


def _link(before: bytes, rest: bytes) -> bytes:
    return hashlib.blake2b(before + rest, digest_size=16).hexdigest().encode()


def anchors_of(folder: Path, given: str | Path | None) -> Path:
    """The folder that is named, or the default."""
    return Path(given) if given else folder / "anchors"


def files_of(folder: Path) -> dict[str, Path]:
    """By name, the oldest first."""
    found = {path.name.removesuffix(end): path for end in (LOG, PACKED) for path in folder.glob(f"*{end}")}
    return dict(sorted(found.items()))


def _check_version(name: str, first_line: bytes) -> None:
    """Match the version as text, so that a newer format is recognised even if it lays out its lines differently."""
    if match := _VERSION.search(first_line):
        check_format_version(name, {FORMAT_VERSION_KEY: int(match[1])}, FORMAT_VERSION)


def lines_of(path: Path) -> Iterator[bytes]:
    """The whole ones: the last may be being written. Raises OSError, for what can't be unpacked too."""
    if not path.exists():  # it was packed since it was listed
        path = path.with_suffix(PACKED)
    with path.open("rb") as file:
        try:
            lines = io.BufferedReader(zstandard.open(file)) if path.name.endswith(PACKED) else file
            complete = (line for line in lines if line.endswith(b"\n"))
            if header := next(complete, None):
                _check_version(path.name, header)
                yield header
                yield from complete
        except zstandard.ZstdError as error:
            raise OSError(f"{path.name} can't be unpacked: {error}") from error


@dataclass(slots=True)
class Verified:
    """What was found of one file."""

    name: str
    records: int = 0
    unanchored: int = 0  # the last ones, whose loss would not show
    dropped: int = 0  # by its router, which said so
    findings: list[str] = field(default_factory=list)


def verify(folder: Path, anchors: Path) -> Iterator[Verified]:
    """Every file that is there, or should be."""
    anchored, files = {path.stem for path in anchors.glob(f"*{ANCHOR}")}, files_of(folder)
    for name in sorted(anchored | files.keys()):
        found = Verified(name)
        try:
            said = (anchors / f"{name}{ANCHOR}").read_bytes() if name in anchored else b""  # first: both may grow
            _check_version(f"{name}{ANCHOR}", said.partition(b"\n")[0])
            if name not in anchored:
                found.findings.append(f"it has no anchor in {anchors}")
            if name in files:
                _follow(found, lines_of(files[name]), [line.split() for line in said.splitlines()])
            else:
                found.findings.append("the file is missing")
        except OSError as error:
            found.findings.append(f"after record {found.records}: {error}")
        except InvalidRequest as error:
            found.findings.append(f"not verified: {error}")
        yield found


def _follow(found: Verified, lines: Iterable[bytes], anchors: list[list[bytes]]) -> None:
    heads = {int(each[1]): each[0] for each in anchors if len(each) == 3 and each[1].isdigit()}
    before, number = {found.name.encode()}, 0  # after a changed line, either its hash or the rest of it is the true one
    for line in lines:
        digest, _, rest = line.partition(b" ")
        said, _, body = rest.partition(b" ")
        expected, number = {_link(each, rest) for each in before}, number + 1
        found.records += 1
        if digest not in expected:
            its = int(said) if said.isdigit() and len(said) < 20 else number
            renumbered = any(_link(each, b"%d %b" % (number, body)) == digest for each in before)
            missing = its > number and not renumbered
            found.findings.append(f"{_records(number, its - 1)} missing" if missing else f"record {number} was changed")
            number = its if missing else number
        elif heads.get(number, digest) != digest and not found.findings:
            found.findings.append(f"record {number} is not the one that was anchored: the chain was written anew")
        elif body.startswith(b'{"kind":"gap"'):
            found.dropped += json.loads(body)["records"]
        before = {digest} if digest in expected else {digest, min(expected)}
    last = max(heads, default=0)
    found.unanchored = max(0, number - last)
    if number < last:
        found.findings.append(f"its tail is cut off: {_records(number + 1, last)} missing")
    elif number > last and any(SEALED in each for each in anchors):
        found.findings.append(f"{_records(last + 1, number)} added after it was sealed")


def _records(first: int, last: int) -> str:
    return f"record {first} is" if first == last else f"records {first} to {last} are"
