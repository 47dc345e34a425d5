"""An index per closed log file, which lets a query skip the files that cannot hold its requests.

An index is one line of JSON and the sorted CRC-32s of the file's request ids, followed by a checksum of both. It is
disposable: one that is missing, damaged or made for another file is rebuilt. Nothing that a query returns comes from
it. Indexes need no locks, because all writers of one produce the same bytes.
"""

import json
import re
import struct
import zlib
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from paceline.router.audit.chain import COMPRESSED, LOG, encode, open_private, parse_line, read_log_lines

FOLDER = "index"
REQUEST = b'{"kind":"request"'
_VERSION = 1
_KEY = struct.Struct("<I")
_TIME_AND_ID = re.compile(rb'"time":(\d+(?:\.\d+)?),"request_id":("(?:[^"\\]|\\.)*")')


@dataclass(frozen=True, slots=True)
class FileIndex:
    router: str
    latest: float  # Arrival time of the last request.
    keys: bytes

    def may_contain(self, request_id: str) -> bool:
        """A false positive, from a collision or a match across two keys, only costs reading the file."""
        return _key(encode(request_id)) in self.keys


def _key(quoted_id: bytes) -> bytes:
    return _KEY.pack(zlib.crc32(quoted_id))


def index_path(log: Path) -> Path:
    return log.parent / FOLDER / f"{log.name.removesuffix(COMPRESSED).removesuffix(LOG)}.index"


def _identity(log: Path) -> list[object]:
    return [_VERSION, log.name, log.stat().st_size]


def load_index(log: Path) -> FileIndex | None:
    """Return the stored index if it is intact and was made for the file as it is now."""
    with suppress(OSError, ValueError, TypeError):
        data = index_path(log).read_bytes()
        content, checksum = data[: -_KEY.size], data[-_KEY.size :]
        if _key(content) == checksum:
            header, _, keys = content.partition(b"\n")
            *identity, router, latest = json.loads(header)
            if identity == _identity(log):
                return FileIndex(str(router), float(latest), keys)
    return None


def build_index(log: Path) -> FileIndex:
    """Index a log file, and store the result if the folder is writable. Raises the errors of ``read_log_lines``."""
    identity = _identity(log)  # Taken first, so that the index is stale if the file grows meanwhile.
    lines = read_log_lines(log)
    router = str(parse_line(next(lines, b"")).get("router", ""))
    latest, keys = 0.0, set()
    for line in lines:
        if REQUEST in line and (match := _TIME_AND_ID.search(line)):
            latest = max(latest, float(match[1]))
            keys.add(_key(match[2]))
    index = FileIndex(router, latest, b"".join(sorted(keys)))
    content = json.dumps([*identity, router, latest]).encode() + b"\n" + index.keys
    with suppress(OSError):
        (path := index_path(log)).parent.mkdir(0o750, exist_ok=True)
        path.unlink(missing_ok=True)  # It may belong to another user.
        with open(path, "xb", opener=open_private) as file:
            file.write(content + _key(content))
    return index
