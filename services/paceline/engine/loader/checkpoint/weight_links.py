"""Lets a model folder use the tensors of a GGUF file where they are, instead of a copy. This module needs no torch.

Such a folder has ``LINKS`` in place of safetensors files, and keeps the few tensors whose values had to be converted
in ``OWN_TENSORS``. The links are grouped into the files that a copy would have, because their bytes define the model's
fingerprint.
"""

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple, Self

from paceline.common.types.errors import InvalidRequest, reason_of

LINKS = "weights.links"  # JSON, but not by its name, so that it is never downloaded or copied as metadata
OWN_TENSORS = "weights.converted"
CHUNK_BYTES = 1 << 22
_DTYPE_ORDER = ("F32", "BF16", "F16", "U8")  # in which safetensors writes tensors


class Source(NamedTuple):
    """A GGUF file as it was when it was linked."""

    path: str
    size: int
    mtime_ns: int

    @classmethod
    def of(cls, path: Path) -> Self:
        status = path.stat()
        return cls(str(path.resolve()), status.st_size, status.st_mtime_ns)


class Link(NamedTuple):
    dtype: str  # as safetensors names it
    shape: Sequence[int]
    num_bytes: int
    source: int | None  # an index into the sources; None for ``OWN_TENSORS``
    start: int  # bytes from the beginning of that file
    row_order: int | None = None  # an index into the row orders, if the file has the rows in another


@dataclass(frozen=True, slots=True)
class WeightLinks:
    folder: Path
    sources: Sequence[Source]
    shards: Mapping[str, Mapping[str, Link]]  # by the file name in a copy, and by tensor
    row_orders: Sequence[Sequence[int]]  # each lists the stored row of every row
    metadata: Mapping[str, str]  # in the headers of a copy

    @property
    def tensors(self) -> dict[str, Link]:
        return {name: link for shard in self.shards.values() for name, link in shard.items()}

    @property
    def files(self) -> list[Path]:
        return [self.folder / LINKS, self.folder / OWN_TENSORS, *(Path(source.path) for source in self.sources)]

    def path(self, link: Link) -> Path:
        return self.folder / OWN_TENSORS if link.source is None else Path(self.sources[link.source].path)

    def write(self) -> None:
        fields = {name: getattr(self, name) for name in ("sources", "shards", "row_orders", "metadata")}
        (self.folder / LINKS).write_text(json.dumps(fields))

    def shard_bytes(self, shard: str) -> Iterator[bytes]:
        """Yield, piece by piece, the file that safetensors would write for one of the shards."""
        links = dict(sorted(self.shards[shard].items(), key=lambda item: (_DTYPE_ORDER.index(item[1].dtype), item[0])))
        entries: dict[str, object] = {"__metadata__": self.metadata} if self.metadata else {}
        start = 0
        for name, link in links.items():
            entries[name] = {"dtype": link.dtype, "shape": link.shape, "data_offsets": [start, start + link.num_bytes]}
            start += link.num_bytes
        header = json.dumps(entries, separators=(",", ":")).encode()
        header += b" " * (-len(header) % 8)
        yield len(header).to_bytes(8, "little") + header
        for link in links.values():
            yield from self._tensor_bytes(link)

    def _tensor_bytes(self, link: Link) -> Iterator[bytes]:
        with self.path(link).open("rb") as file:
            file.seek(link.start)
            if link.row_order is None:
                for done in range(0, link.num_bytes, CHUNK_BYTES):
                    yield file.read(min(CHUNK_BYTES, link.num_bytes - done))
                return
            order = self.row_orders[link.row_order]
            row_bytes = link.num_bytes // len(order)
            stored = memoryview(file.read((max(order) + 1) * row_bytes))
            yield b"".join(stored[row * row_bytes : (row + 1) * row_bytes] for row in order)


def has_links(folder: Path) -> bool:
    return os.path.isfile(folder / LINKS)


def read_links(folder: Path) -> WeightLinks:
    """Raises InvalidRequest if the links are damaged, or if a GGUF file has changed or is gone."""
    try:
        links = _parse(folder, (folder / LINKS).read_bytes())
        own_bytes = max(
            (link.start + link.num_bytes for link in links.tensors.values() if link.source is None), default=0
        )
        if (folder / OWN_TENSORS).stat().st_size < own_bytes:
            raise ValueError(f"{OWN_TENSORS} is cut off")
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        problem = f"{LINKS} in {folder} is damaged: {reason_of(error)}"
        raise InvalidRequest("model", problem=problem, hint="delete the folder, and pass the GGUF file") from error
    for source in links.sources:
        if not os.path.isfile(source.path) or Source.of(Path(source.path)) != source:
            problem = f"the weights of {folder} are in {source.path}, which has changed or is missing"
            raise InvalidRequest("model", problem=problem, hint="pass the GGUF file instead")
    return links


@lru_cache(maxsize=2)  # a mixture of experts has tens of thousands of links, and planning reads them often
def _parse(folder: Path, content: bytes) -> WeightLinks:
    fields = json.loads(content)
    sources = [Source(*source) for source in fields["sources"]]
    shards = {file: {name: Link(*link) for name, link in links.items()} for file, links in fields["shards"].items()}
    return WeightLinks(folder, sources, shards, fields["row_orders"], fields["metadata"])
