"""Model fingerprints."""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path

from paceline.engine.layers.quantisation import Scheme
from paceline.engine.loader import resolver
from paceline.engine.loader.model_files import CONFIG, read_json, weight_files

_IGNORED_KEYS = {"transformers_version", "_name_or_path", "_model_name_or_path", "_commit_hash"}
_CHUNK_BYTES = 1 << 22


def fingerprint(folder: Path, layers: int | None = None, scheme: Scheme | None = None) -> str:
    """Return a SHA-256 over a model's weights and configuration, its number of kept layers and its quantisation.

    The hash of the files is cached until they change. Raises InvalidRequest if the folder has no configuration, and
    whatever ``weight_files`` raises.
    """
    weights = weight_files(folder)
    settings = read_json(folder / CONFIG)
    config = json.dumps({key: value for key, value in settings.items() if key not in _IGNORED_KEYS}, sort_keys=True)
    cache_key = hashlib.sha256(json.dumps([[_file_state(path) for path in weights], config]).encode()).hexdigest()
    cached = resolver.cache_root() / "fingerprints" / cache_key
    digest = cached.read_text() if cached.is_file() else ""
    if len(digest) != len(cache_key):
        digest = _hash_files(weights, config)
        resolver.write_cache_file(cached, digest.encode())
    for change in (None if layers is None else f"layers={layers}", scheme):
        if change is not None:
            digest = hashlib.sha256(f"{digest}@{change}".encode()).hexdigest()
    return digest


def _file_state(path: Path) -> tuple[str, int, int, int]:
    """Includes the ctime, because an unpacked or copied file can have any mtime."""
    status = path.stat()
    return str(path.resolve()), status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _hash_files(paths: list[Path], config: str) -> str:
    digest = hashlib.sha256(config.encode())
    for path in paths:
        digest.update(os.fsencode(path.name))
        with path.open("rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                digest.update(chunk)
    return digest.hexdigest()
