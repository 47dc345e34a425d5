"""The folders of a cache that is being written: marker files and shard allocation.

Shards can be spread over several root folders. The main folder holds all other files, and a symbolic link to each
shard that is stored elsewhere, so that a reader needs only the main folder.
"""

import contextlib
import json
import os
import re
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from paceline.cache.targets.layout import shard_name
from paceline.cache.targets.manifest import VERSION, CacheSpec
from paceline.common.files.atomic import PRIVATE_FILE, PRIVATE_FOLDER
from paceline.common.files.output_kinds import CACHE_MARKER, TARGET_CACHE
from paceline.common.files.outputs import check_output
from paceline.common.types.errors import Described, InvalidRequest, reason_of
from paceline.common.types.format_version import check_format_version

_SHARD_NAME = re.compile(r"shard-(\d{5,})\.bin")


def prepare_folders(main: Path, roots: Sequence[Path], spec: CacheSpec) -> None:
    """Create a cache's folders, or check those that another writer created.

    Raises InvalidRequest if a folder has unrelated contents or was created with a different spec.
    """
    requested = spec.to_json()
    marker = _read_or_create_marker(main, {"cache_id": uuid.uuid4().hex, "spec": requested})
    if marker.get("spec") != requested:
        stored = marker.get("spec") or {}
        field = next((key for key in {**requested, **stored} if requested.get(key) != stored.get(key)), "spec")
        hint = f"{main} was created with that value; use the same settings or another folder"
        raise InvalidRequest(field, expected=repr(stored.get(field)), got=requested.get(field), hint=hint)
    for root in roots:
        if root.resolve() != main.resolve():
            found = _read_or_create_marker(root, {"cache_id": marker["cache_id"], "main": str(main.resolve())})
            if found["cache_id"] != marker["cache_id"]:
                got = Described(f"{root}, which belongs to {found.get('main')}")
                raise InvalidRequest("root", expected=f"a folder of {main}", got=got, hint="use another folder")


def claim_shard(main: Path, roots: Sequence[Path]) -> int:
    """Create the next shard exclusively and return its id. Shards are assigned to ``roots`` round-robin."""
    shard_id = max(list_shard_ids(main), default=-1) + 1
    while True:
        root = roots[shard_id % len(roots)].resolve()
        name = shard_name(shard_id)
        with contextlib.suppress(FileExistsError):
            if root != main.resolve():
                (main / name).symlink_to(root / name)
            (root / name).touch(PRIVATE_FILE, exist_ok=False)
            return shard_id
        shard_id += 1


def list_shard_ids(folder: Path) -> list[int]:
    return sorted(int(match[1]) for name in os.listdir(folder) if (match := _SHARD_NAME.fullmatch(name)))


def load_spec(main: Path) -> dict[str, Any]:
    """Return the writers' spec as manifest fields. Raises InvalidRequest if this is not a cache's main folder."""
    marker = _read_marker(main)
    if marker is None or "spec" not in marker:
        raise InvalidRequest("cache", expected=f"a folder with {CACHE_MARKER}", got=str(main))
    return dict(marker["spec"])


def read_cache_id(folder: Path) -> str | None:
    marker = _read_marker(folder)
    return None if marker is None else str(marker.get("cache_id"))


def _read_or_create_marker(folder: Path, marker: dict[str, Any]) -> dict[str, Any]:
    folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
    if (existing := _read_marker(folder)) is not None:
        return existing
    check_output("folder", folder, TARGET_CACHE)
    staging = folder / f".{CACHE_MARKER}.{uuid.uuid4().hex}"
    staging.write_text(json.dumps({"version": VERSION, **marker}, indent=2, sort_keys=True) + "\n")
    with contextlib.suppress(FileExistsError):  # another writer won the race
        os.link(staging, folder / CACHE_MARKER)
    staging.unlink()
    written = _read_marker(folder)
    assert written is not None, folder
    return written


def _read_marker(folder: Path) -> dict[str, Any] | None:
    try:
        marker = json.loads((folder / CACHE_MARKER).read_bytes())
    except FileNotFoundError:
        return None
    except ValueError as error:
        problem = f"the file is not valid JSON: {reason_of(error)}"
        hint = "restore it, or capture the cache again"
        raise InvalidRequest(str(folder / CACHE_MARKER), problem=problem, hint=hint) from error
    if not isinstance(marker, dict):
        return {}
    check_format_version(folder / CACHE_MARKER, marker, VERSION, "version")
    return marker
