"""Reads the metadata and the tensor table of GGUF files.

The gguf package takes many seconds over a real vocabulary, which is too long for a check at start-up.
"""

import math
import mmap
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from paceline.common.types.errors import Described, InvalidRequest, Unsupported, quoted, reason_of
from paceline.engine.loader.gguf.origin import naming_an_equivalent

Metadata = Mapping[str, Any]

# The tensor types that can be read, by id: name, values per block and bytes per block.
TENSOR_TYPES = {
    0: ("F32", 1, 4), 1: ("F16", 1, 2), 2: ("Q4_0", 32, 18), 3: ("Q4_1", 32, 20), 6: ("Q5_0", 32, 22),
    7: ("Q5_1", 32, 24), 8: ("Q8_0", 32, 34), 10: ("Q2_K", 256, 84), 11: ("Q3_K", 256, 110), 12: ("Q4_K", 256, 144),
    13: ("Q5_K", 256, 176), 14: ("Q6_K", 256, 210), 16: ("IQ2_XXS", 256, 66), 17: ("IQ2_XS", 256, 74),
    18: ("IQ3_XXS", 256, 98), 19: ("IQ1_S", 256, 50), 20: ("IQ4_NL", 32, 18), 21: ("IQ3_S", 256, 110),
    22: ("IQ2_S", 256, 82), 23: ("IQ4_XS", 256, 136), 29: ("IQ1_M", 256, 56), 30: ("BF16", 1, 2),
    34: ("TQ1_0", 256, 54), 35: ("TQ2_0", 256, 66), 39: ("MXFP4", 32, 17), 40: ("NVFP4", 64, 36),
}  # fmt: skip
MAGIC = b"GGUF"
_VERSIONS = (2, 3)
_SCALAR_CODES = {0: "B", 1: "b", 2: "H", 3: "h", 4: "I", 5: "i", 6: "f", 7: "?", 10: "Q", 11: "q", 12: "d"}
_STRING, _ARRAY = 8, 9
_LENGTH = struct.Struct("<Q")
_DEFAULT_ALIGNMENT = 32
_MAX_DIMENSIONS = 4
# These keep a corrupt length from reading a whole model into memory.
_MAX_HEADER_BYTES = 1 << 28
_MAX_ITEMS = 1 << 22


@dataclass(frozen=True, slots=True)
class TensorEntry:
    name: str
    shape: tuple[int, ...]  # in torch's order, the reverse of the file's
    type_name: str
    path: Path
    start: int  # bytes from the beginning of the file
    num_bytes: int
    lacks_unit_offset: bool = False  # if it is a norm, the converter has not added 1 to it


@dataclass(frozen=True, slots=True)
class Header:
    metadata: Metadata
    tensors: Mapping[str, TensorEntry]
    is_translated: bool = False  # from Ollama's layout, which transformers cannot read

    @property
    def tensor_sizes(self) -> list[int]:
        return [math.prod(tensor.shape) for tensor in self.tensors.values()]


def read_header(files: Sequence[Path]) -> Header:
    """Read a model's shards. Raises InvalidRequest unless they are intact, complete and in order."""
    return join_shards({path: _read_file(path) for path in files})


def join_shards(by_file: Mapping[Path, Header]) -> Header:
    files = list(by_file)
    shards = list(by_file.values())
    tensors: dict[str, TensorEntry] = {}
    for index, shard in enumerate(shards):
        count = shard.metadata.get("split.count") or 1
        if (count, shard.metadata.get("split.no", 0)) != (len(shards), index):
            expected = f"{count} files named {files[0].stem}-00001-of-{count!s:0>5}.gguf and so on"
            raise InvalidRequest("split.count", expected=expected, got=len(shards))
        for name in sorted(shard.metadata.keys() - shards[0].metadata.keys()):
            raise Unsupported(name, got=shard.metadata[name], hint="settings are read only from the first shard")
        for name in sorted(shard.tensors.keys() & tensors.keys()):
            got = Described(f"another in {files[index].name}")
            raise InvalidRequest("model", expected=f"{name} in one file", got=got)
        tensors |= shard.tensors
    return Header(shards[0].metadata, tensors)


def parse_prefix(prefix: bytes, name: Path, file_bytes: int) -> Header | None:
    """Return a shard's header from its first bytes, or None if it needs more of them. Raises as ``read_header``."""
    with _as_damaged(name, hint="choose another file or repository"):
        _check_magic(prefix[: len(MAGIC)])
        try:
            return _parse(_Cursor(prefix), name, file_bytes)
        except struct.error:
            if len(prefix) < file_bytes:
                return None
            raise


def _read_file(path: Path) -> Header:
    with _as_damaged(path, hint="check the path, or download it again"), path.open("rb") as file:
        _check_magic(file.read(len(MAGIC)))
        size = path.stat().st_size
        with mmap.mmap(file.fileno(), min(size, _MAX_HEADER_BYTES), access=mmap.ACCESS_READ) as data:
            return _parse(_Cursor(data), path, size)


def _check_magic(magic: bytes) -> None:
    if magic != MAGIC:
        raise ValueError(f"it begins with {magic!r}")


@contextmanager
def _as_damaged(path: Path, hint: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, OverflowError, struct.error) as error:
        reason = reason_of(error) if isinstance(error, OSError | ValueError) else "its header is cut off or corrupt"
        problem = f"{quoted(str(path))} is not an intact GGUF file: {reason}"
        raise InvalidRequest("model", problem=problem, hint=hint) from error


def _parse(cursor: _Cursor, path: Path, file_bytes: int) -> Header:
    if (version := cursor.integer("I")) not in _VERSIONS:
        raise ValueError(f"its version is {version}, and only little-endian files of versions 2 and 3 are supported")
    num_tensors, num_keys = cursor.count(), cursor.count()
    metadata: dict[str, Any] = {}
    for _ in range(num_keys):
        key = cursor.new_name(metadata)
        metadata[key] = cursor.value()
    table: dict[str, tuple[tuple[int, ...], int, int]] = {}
    for _ in range(num_tensors):
        name, rank = cursor.new_name(table), cursor.integer("I")
        if not 0 < rank <= _MAX_DIMENSIONS:
            raise ValueError(f"a tensor has {rank} dimensions")
        table[name] = cursor.scalars("Q", rank)[::-1], cursor.integer("I"), cursor.integer("Q")
    alignment = metadata.get("general.alignment", _DEFAULT_ALIGNMENT)
    if type(alignment) is not int or alignment < 1:
        raise InvalidRequest("general.alignment", expected="a positive integer", got=alignment)
    data_start = cursor.position + -cursor.position % alignment
    tensors = {}
    for name, (shape, type_id, offset) in table.items():
        if type_id not in TENSOR_TYPES:
            hint = "use another quantisation, such as Q4_K_M"
            with naming_an_equivalent(metadata):  # Ollama's first gpt-oss files have a type of their own
                raise Unsupported(name, got=Described(f"tensor type {type_id}"), hint=hint)
        type_name, block_size, block_bytes = TENSOR_TYPES[type_id]
        if shape[-1] % block_size:
            raise InvalidRequest(name, expected=f"rows of whole {type_name} blocks", got=list(shape))
        num_bytes = math.prod(shape) // block_size * block_bytes
        tensors[name] = TensorEntry(name, shape, type_name, path, data_start + offset, num_bytes)
    if (end := max((tensor.start + tensor.num_bytes for tensor in tensors.values()), default=0)) > file_bytes:
        raise ValueError(f"it has only {file_bytes:,} of {end:,} bytes")
    return Header(metadata, tensors)


class _Cursor:
    def __init__(self, data: mmap.mmap | bytes) -> None:
        self._data = data
        self.position = len(MAGIC)

    def scalars(self, code: str, count: int) -> tuple[Any, ...]:
        layout = struct.Struct(f"<{count}{code}")
        values = layout.unpack_from(self._data, self.position)
        self.position += layout.size
        return values

    def integer(self, code: str) -> int:
        return int(self.scalars(code, 1)[0])

    def count(self) -> int:
        if (count := self.integer("Q")) > _MAX_ITEMS:
            raise ValueError(f"its header announces {count:,} items")
        return count

    def new_name(self, earlier: Mapping[str, object]) -> str:
        if (name := self._strings(1)[0]) in earlier:
            raise ValueError(f"{name!r:.100} appears twice")
        return name

    def value(self) -> Any:
        kind = self.integer("I")
        return self._values(self.integer("I"), self.count()) if kind == _ARRAY else self._values(kind, 1)[0]

    def _values(self, kind: int, count: int) -> list[Any]:
        if kind == _STRING:
            return self._strings(count)
        if kind not in _SCALAR_CODES:
            raise ValueError(f"its header has a value of unknown type {kind}")
        return list(self.scalars(_SCALAR_CODES[kind], count))

    def _strings(self, count: int) -> list[str]:
        data, end, limit, strings = self._data, self.position, len(self._data), []
        for _ in range(count):
            start = end + _LENGTH.size
            end = start + _LENGTH.unpack_from(data, end)[0]
            if end > limit:
                raise struct.error
            strings.append(data[start:end].decode("utf-8", "backslashreplace"))
        self.position = end
        return strings
