"""Model fingerprints. A quantisation scheme counts only by its ``str``, so that the CLI need not import torch."""

import hashlib
import json
import os
from collections.abc import Collection, Iterator
from pathlib import Path

from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader import cache_folder, resolver
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json, weight_files
from paceline.engine.loader.checkpoint.weight_links import CHUNK_BYTES, has_links, read_links

_IGNORED_KEYS = {"transformers_version", "_name_or_path", "_model_name_or_path", "_commit_hash"}


def fingerprint(folder: Path, layers: int | None = None, scheme: object = None) -> str:
    """Return a SHA-256 over a model's weights and configuration, its number of kept layers and its quantisation.

    The hash of the files is cached until they change. Raises InvalidRequest if the folder has no configuration, and
    whatever ``weight_files`` raises.
    """
    weights = weight_files(folder)
    settings = read_json(folder / CONFIG)
    config = json.dumps({key: value for key, value in settings.items() if key not in _IGNORED_KEYS}, sort_keys=True)
    digest = cache_folder.cached_digest(weights, config, lambda: _hash_weights(folder, config))
    for change in (None if layers is None else f"layers={layers}", scheme):
        if change is not None:
            digest = hashlib.sha256(f"{digest}@{change}".encode()).hexdigest()
    return digest


def is_same_model(model: resolver.LocalModel, recorded: str, schemes: Collection[object] = (None,)) -> bool:
    """Whether stored data with the fingerprint ``recorded`` was made with this model, in one of the quantisations.

    Earlier releases expanded some or all tensors of a GGUF file, and recorded the fingerprint of the result. That is
    repeated only if nothing else matches.
    """

    def matches(folder: Path) -> bool:
        return any(fingerprint(folder, model.layers, scheme) == recorded for scheme in schemes)

    if matches(model.folder):
        return True
    try:
        return any(matches(earlier.folder) for earlier in resolver.earlier_conversions(model))
    except InvalidRequest:  # then no earlier release could load it
        return False


def _hash_weights(folder: Path, config: str) -> str:
    digest = hashlib.sha256(config.encode())
    for name, chunks in _safetensors_files(folder).items():
        digest.update(os.fsencode(name))
        for chunk in chunks:
            digest.update(chunk)
    return digest.hexdigest()


def _safetensors_files(folder: Path) -> dict[str, Iterator[bytes]]:
    if has_links(folder):
        links = read_links(folder)
        return {name: links.shard_bytes(name) for name in sorted(links.shards)}
    return {path.name: _chunks(path) for path in weight_files(folder)}


def _chunks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            yield chunk
