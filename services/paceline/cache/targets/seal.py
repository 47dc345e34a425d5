"""Sealing builds a readable cache's index, checksum file and manifest from the writers' journals."""

import contextlib
import json
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from paceline.cache.targets import journal
from paceline.cache.targets.folder import list_shard_ids, load_spec
from paceline.cache.targets.layout import CHECKSUM_FILE, INDEX_FILE, MANIFEST_FILE, shard_name
from paceline.cache.targets.manifest import Manifest
from paceline.common.files.atomic import write_atomically
from paceline.common.types.errors import Described, InvalidRequest


@dataclass(frozen=True, slots=True)
class Sealed:
    samples: int
    tokens: int
    shards: int
    repeated: int  # duplicate keys across writers; the lowest-numbered writer's sample is kept


def seal(folder: Path | str) -> Sealed:
    """Merge the journals in key order. Writers may still be running; their finished samples are included.

    Version 2 requires sample ids to be positions in the index, so they equal the keys only if those are dense. The
    three files are replaced in turn; a reader that opens the cache in between gets an error and can retry.

    Raises InvalidRequest if the folder was not written by Paceline or has no samples.
    """
    main = Path(folder)
    spec = load_spec(main)
    entries = np.concatenate([np.empty(0, journal.ENTRY), *(journal.load(path) for path in journal.journals(main))])
    entries = entries[entries["index"]["seq_len"] > 0]
    if not len(entries):
        raise InvalidRequest("cache", expected="at least one sample", got=Described(f"none in {main}"))
    _, first_occurrences = np.unique(entries["checksums"]["key"], return_index=True)
    unique = entries[first_occurrences]
    unique["index"]["sample_id"] = np.arange(len(unique))
    shards = tuple(map(shard_name, range(list_shard_ids(main)[-1] + 1)))
    for path in (main / name for name in shards):
        if not path.exists():  # its writer was killed between claiming the shard and creating the file
            with contextlib.suppress(FileExistsError):
                (path.readlink() if path.is_symlink() else path).touch()
    manifest = Manifest(len(unique), tuple(spec.pop("target_layer_ids")), spec.pop("hidden_size"), shards, spec)
    write_atomically(main / CHECKSUM_FILE, unique["checksums"].tobytes())
    write_atomically(main / INDEX_FILE, unique["index"].tobytes())
    write_atomically(main / MANIFEST_FILE, (json.dumps(manifest.to_json(), indent=2, sort_keys=True) + "\n").encode())
    num_tokens = int(unique["index"]["seq_len"].sum(dtype=np.int64))
    return Sealed(len(unique), num_tokens, len(shards), len(entries) - len(unique))
