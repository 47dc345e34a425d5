"""Which machines have what of a target cache, under one name.

Every folder has an entry of its own, written by whoever is on its machine. All of them lie in one place that all
machines reach; like everything in an index they are hints, and expire.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from paceline.datasets.folder import MARK_FILE, cache_id, shards_in
from paceline.datasets.layout import INDEX, INDEX_FILE, MANIFEST_FILE, shard_name
from paceline.datasets.manifest import Manifest
from paceline.types.errors import InvalidRequest

TABLE = b"pld:folders"
"""Where entries lie: one key, so that nothing has to be looked for."""
_NAME = re.compile(r"\w[\w./-]{0,127}")


@dataclass(frozen=True, slots=True)
class Entry:
    """A folder on some machine."""

    name: str
    host: str
    folder: str
    cache: str  # an id: the folders of one cache have the same
    shards: tuple[str, ...]  # files that lie in this very folder
    size: int  # their bytes
    wanted: int | None  # shards that the whole cache has; None without its manifest, which one of its folders has
    tokens: int | None  # of the whole cache; likewise
    until: float  # seconds since the epoch

    @property
    def field(self) -> bytes:
        """What tells it from others. Registering a folder again replaces its entry."""
        return "\0".join((self.name, self.host, self.folder)).encode()

    def pack(self) -> bytes:
        """As it is kept."""
        return json.dumps(asdict(self), ensure_ascii=False).encode()

    @classmethod
    def unpack(cls, data: bytes) -> Entry | None:
        """None if these bytes are none of ours, or of a later version's."""
        try:
            fields: dict[str, Any] = json.loads(data)
            return cls(**fields | {"shards": tuple(fields["shards"]), "until": float(fields["until"])})
        except (ValueError, TypeError, KeyError):
            return None


def entry_of(folder: Path, name: str, *, host: str, until: float) -> Entry:
    """What is in a folder: a cache's main one, or one of its other roots.

    Raises InvalidRequest for any other folder, and for a name that is none.
    """
    if not _NAME.fullmatch(name):
        raise InvalidRequest(
            "name", expected="up to 128 letters, digits and . _ / -, a letter or digit first", got=name
        )
    manifest = Manifest.load(folder) if (folder / MANIFEST_FILE).exists() else None
    cache = cache_id(folder)
    if manifest is not None:
        names = manifest.shards
        cache = cache or hashlib.sha256((folder / MANIFEST_FILE).read_bytes()).hexdigest()[:32]
    elif cache is not None:
        names = tuple(map(shard_name, shards_in(folder)))
    else:
        expected = f"a folder of a target cache, with {MANIFEST_FILE} or {MARK_FILE}"
        raise InvalidRequest("folder", expected=expected, got=str(folder))
    here = [path for path in (folder / each for each in names) if path.is_file() and not path.is_symlink()]
    return Entry(
        name,
        host,
        str(folder.resolve()),
        cache,
        tuple(path.name for path in here),
        sum(path.stat().st_size for path in here),
        None if manifest is None else len(manifest.shards),
        None if manifest is None else _tokens(folder),
        until,
    )


def _tokens(folder: Path) -> int:
    return int(np.fromfile(folder / INDEX_FILE, INDEX)["seq_len"].sum(dtype=np.int64))


@dataclass(frozen=True, slots=True)
class Dataset:
    """All that is known under a name: folders of one cache, or of several that were written apart."""

    name: str
    entries: tuple[Entry, ...]

    @property
    def caches(self) -> int:
        """How many there are."""
        return len({entry.cache for entry in self.entries})

    @property
    def shards(self) -> int:
        """Different ones that lie somewhere."""
        return len({(entry.cache, shard) for entry in self.entries for shard in entry.shards})

    @property
    def machines(self) -> int:
        """How many have some of it."""
        return len({entry.host for entry in self.entries})

    @property
    def wanted(self) -> int | None:
        """Shards of all its caches; None as long as a manifest is missing."""
        return _total(self.entries, "wanted")

    @property
    def tokens(self) -> int | None:
        """Of all its caches; None as long as a manifest is missing."""
        return _total(self.entries, "tokens")

    @property
    def size(self) -> int:
        """Bytes of all folders' shards, copies included."""
        return sum(entry.size for entry in self.entries)


def _total(entries: Iterable[Entry], counted: str) -> int | None:
    """Of a count that each cache's main folder tells."""
    known = {entry.cache: int(getattr(entry, counted)) for entry in entries if getattr(entry, counted) is not None}
    return sum(known.values()) if known.keys() == {entry.cache for entry in entries} else None


def datasets(table: Mapping[bytes, bytes], now: float) -> tuple[list[Dataset], list[bytes]]:
    """What entries say, by name, and the fields of those whose time is over."""
    entries = [entry for entry in map(Entry.unpack, table.values()) if entry is not None]
    live = sorted((entry for entry in entries if entry.until > now), key=lambda entry: entry.field)
    names = dict.fromkeys(entry.name for entry in live)
    found = [Dataset(name, tuple(entry for entry in live if entry.name == name)) for name in names]
    return found, [entry.field for entry in entries if entry.until <= now]
