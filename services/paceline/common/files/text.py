"""Decodes a text file as a stream, whatever its byte-order mark and line ends."""

import io
import json
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from paceline.common.types.errors import Described, InvalidRequest, reason_of

MAX_RECORD_CHARS = 8 << 20  # of a line, a table row or a JSON record
CHUNK_CHARS = 256 << 10
_MAX_NAME_CHARS = 130  # leaves room for the line number in the field of an InvalidRequest
_BINARY_FORMATS = {
    b"\x1f\x8b": "a gzip archive",
    b"\x28\xb5\x2f\xfd": "a Zstandard archive",
    b"PK\x03\x04": "a zip archive or an Excel workbook",
    b"PAR1\x15": "a Parquet file",
}
_SURROGATE = re.compile("[\ud800-\udfff]")


class TextFile:
    """An open file that can be read once, so it may be a pipe. ``head`` is its first chunk, for format detection.

    Bytes that are not UTF-8 become surrogates, so that they matter only in text that is used: see ``invalid_unicode``.
    """

    def __init__(self, path: Path, stream: io.TextIOWrapper) -> None:
        self.name = display_name(path)
        self.status = os.fstat(stream.fileno())
        self._stream = stream
        self._num_chars = 0
        self._max_size: int | None = None
        self._size_hint = ""
        self.head = self._read()

    def limit_size(self, max_bytes: int, hint: str = "") -> None:
        """Refuse a larger file now, or a pipe as soon as it has delivered that much."""
        self._max_size, self._size_hint = max_bytes, hint
        self._check_size()

    def error(self, line: int, *, expected: str, got: object, hint: str = "") -> InvalidRequest:
        return InvalidRequest(f"{self.name}, line {line}", expected=expected, got=got, hint=hint)

    def too_long(self, line: int, hint: str = "") -> InvalidRequest:
        expected = f"a record of at most {MAX_RECORD_CHARS:,} characters"
        return self.error(line, expected=expected, got=Described("a longer one"), hint=hint)

    def chunks(self) -> Iterator[str]:
        yield self.head
        yield from iter(self._read, "")

    def lines(self) -> Iterator[tuple[int, str]]:
        """Yield numbered lines without their ends. Unlike ``str.splitlines``, this does not split at U+2028."""
        number, rest = 1, ""
        for chunk in self.chunks():
            *lines, rest = (rest + chunk).split("\n")
            if len(lines[0] if lines else rest) > MAX_RECORD_CHARS:
                raise self.too_long(number)
            for line in lines:
                yield number, line.removeprefix("\ufeff")  # concatenated files keep their byte-order marks
                number += 1
        if rest:
            yield number, rest.removeprefix("\ufeff")

    def _read(self) -> str:
        try:
            chunk = self._stream.read(CHUNK_CHARS)
        except UnicodeError as error:
            expected = f"text in {self._stream.encoding.upper()}"
            raise InvalidRequest(self.name, expected=expected, got=Described("a truncated or damaged file")) from error
        self._num_chars += len(chunk)
        self._check_size()
        return chunk

    def _check_size(self) -> None:
        size = max(self.status.st_size, self._num_chars)
        if self._max_size is not None and size > self._max_size:
            raise InvalidRequest(
                self.name, expected=f"at most {self._max_size:,} bytes", got=size, hint=self._size_hint
            )


@contextmanager
def open_text(path: Path, option: str, expected: str = "a readable file") -> Iterator[TextFile]:
    """Open a file. Raises InvalidRequest if it is binary or, naming the setting ``option``, if it is unreadable."""
    try:
        binary = path.open("rb")
    except (OSError, ValueError) as error:  # the latter is for a NUL in the path
        raise InvalidRequest(option, expected=expected, got=str(path), hint=reason_of(error)) from error
    with binary:
        start = binary.peek(8)
        for signature, kind in _BINARY_FORMATS.items():
            if start.startswith(signature):
                hint = "decompress it, or export it as text"
                raise InvalidRequest(display_name(path), expected="a text file", got=Described(kind), hint=hint)
        encoding = json.detect_encoding(start)  # UTF-8, UTF-16 or UTF-32; a guess at other encodings would corrupt text
        errors = "surrogateescape" if encoding.startswith("utf-8") else "surrogatepass"
        with io.TextIOWrapper(binary, encoding, errors) as stream:
            yield TextFile(path, stream)


def invalid_unicode(text: str) -> tuple[int, Described] | None:
    """Return the index and a description of the first character that cannot be encoded, if there is one."""
    found = None if text.isascii() else _SURROGATE.search(text)
    if found is None:
        return None
    code = ord(found[0])
    if 0xDC80 <= code <= 0xDCFF:
        return found.start(), Described(f"the byte 0x{code - 0xDC00:02x}, which is not UTF-8")
    return found.start(), Described(f"U+{code:04X}, which is half of a surrogate pair")


def escaped(text: str) -> str:
    """Escape control characters, so that a message cannot control a terminal."""
    return text if text.isprintable() else repr(text)[1:-1]


def display_name(path: Path | str) -> str:
    name = escaped(str(path))
    return name if len(name) <= _MAX_NAME_CHARS else f"…{name[-_MAX_NAME_CHARS:]}"
