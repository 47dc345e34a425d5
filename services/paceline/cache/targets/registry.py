"""The dataset registry, which maps a name to the machines and folders that hold a target cache's shards.

Each folder is registered from its own machine, as one field of a shared Redis hash. Entries are hints, and expire.
"""

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from paceline.cache.targets.folder import list_shard_ids, read_cache_id
from paceline.cache.targets.layout import INDEX_FILE, INDEX_RECORD, MANIFEST_FILE, shard_name
from paceline.cache.targets.manifest import Manifest
from paceline.common.files.output_kinds import CACHE_MARKER
from paceline.common.types.errors import InvalidRequest

DATASET_REGISTRY_KEY = b"pld:folders"  # a single key, so that lookups need no scan
_NAME = re.compile(r"\w[\w./-]{0,127}")


@dataclass(frozen=True, slots=True)
class FolderEntry:
    """One registered folder. The field names are keys of the stored JSON and of ``--json`` output."""

    name: str
    host: str
    folder: str
    cache: str  # id shared by all folders of one cache
    shards: tuple[str, ...]  # files stored in this folder, excluding symbolic links
    size: int  # their total bytes
    wanted: int | None  # number of shards in the whole cache; None if the manifest is in another folder
    tokens: int | None  # number of tokens in the whole cache; None likewise
    until: float  # expiry as Unix time

    @property
    def field(self) -> bytes:
        """The hash field. Registering a folder again replaces its entry."""
        return "\0".join((self.name, self.host, self.folder)).encode()

    def pack(self) -> bytes:
        return json.dumps(asdict(self), ensure_ascii=False).encode()

    @classmethod
    def unpack(cls, data: bytes) -> FolderEntry | None:
        """Return None if the data is malformed or from a newer version."""
        try:
            fields: dict[str, Any] = json.loads(data)
            fields |= {"shards": tuple(fields["shards"]), "until": float(fields["until"])}
            return cls(**fields)
        except ValueError, TypeError, KeyError:
            return None


def describe_folder(folder: Path, name: str, *, host: str, until: float) -> FolderEntry:
    """Build the entry for a cache's main folder or another root. Raises InvalidRequest for a bad folder or name."""
    if not _NAME.fullmatch(name):
        expected = "up to 128 letters, digits and . _ / -, starting with a letter or digit"
        raise InvalidRequest("name", expected=expected, got=name)
    cache_id = read_cache_id(folder)
    num_shards = num_tokens = None
    if (folder / MANIFEST_FILE).exists():
        shards = Manifest.load(folder).shards
        cache_id = cache_id or hashlib.sha256((folder / MANIFEST_FILE).read_bytes()).hexdigest()[:32]
        num_shards = len(shards)
        num_tokens = int(np.fromfile(folder / INDEX_FILE, INDEX_RECORD)["seq_len"].sum(dtype=np.int64))
    elif cache_id is not None:
        shards = tuple(map(shard_name, list_shard_ids(folder)))
    else:
        expected = f"a folder of a target cache, with {MANIFEST_FILE} or {CACHE_MARKER}"
        raise InvalidRequest("folder", expected=expected, got=str(folder))
    local = [path for path in (folder / shard for shard in shards) if path.is_file() and not path.is_symlink()]
    names = tuple(path.name for path in local)
    num_bytes = sum(path.stat().st_size for path in local)
    return FolderEntry(name, host, str(folder.resolve()), cache_id, names, num_bytes, num_shards, num_tokens, until)


@dataclass(frozen=True, slots=True)
class Dataset:
    """All folders registered under one name, from one or several caches. The property names are ``--json`` keys."""

    name: str
    entries: tuple[FolderEntry, ...]

    @property
    def caches(self) -> int:
        return len({entry.cache for entry in self.entries})

    @property
    def shards(self) -> int:
        """The number of distinct registered shards."""
        return len({(entry.cache, shard) for entry in self.entries for shard in entry.shards})

    @property
    def machines(self) -> int:
        return len({entry.host for entry in self.entries})

    @property
    def wanted(self) -> int | None:
        """The number of shards that the manifests list."""
        return self._total({entry.cache: entry.wanted for entry in self.entries if entry.wanted is not None})

    @property
    def tokens(self) -> int | None:
        return self._total({entry.cache: entry.tokens for entry in self.entries if entry.tokens is not None})

    @property
    def size(self) -> int:
        """The total bytes of all shards, including replicas."""
        return sum(entry.size for entry in self.entries)

    def _total(self, by_cache: Mapping[str, int]) -> int | None:
        """Return None unless the main folder of every cache is registered."""
        return sum(map(int, by_cache.values())) if len(by_cache) == self.caches else None


def parse_registry(table: Mapping[bytes, bytes], now: float) -> tuple[list[Dataset], list[bytes]]:
    """Return the live datasets sorted by name, and the hash fields of expired entries."""
    entries = [entry for entry in map(FolderEntry.unpack, table.values()) if entry is not None]
    live = sorted((entry for entry in entries if entry.until > now), key=lambda entry: entry.field)
    datasets = [Dataset(name, tuple(group)) for name, group in groupby(live, key=lambda entry: entry.name)]
    return datasets, [entry.field for entry in entries if entry.until <= now]
