"""Finds the models that Ollama has stored on this machine. Never contacts Ollama or its registry.

A store has manifests/HOST/NAMESPACE/MODEL/TAG, a JSON file whose layers name files in blobs/.
Newer releases use manifests-v2 instead, where a tag can be a list with one manifest for each of Ollama's runners.
"""

import contextlib
import glob
import os
import re
from pathlib import Path
from typing import Any

from paceline.common.types.errors import InvalidRequest, Unsupported, quoted
from paceline.engine.loader.checkpoint.model_files import read_json

BLOB_NAME = re.compile(r"sha256[-:]([0-9a-f]{64})")
LIBRARY_NAME = re.compile(r"\w[\w.-]*:\w[\w.-]*", re.ASCII)

_DEFAULT_STORES = ("~/.ollama/models", "/usr/share/ollama/.ollama/models")  # the second is the Linux service's
_DEFAULT_PREFIX = re.compile(r"^(?:registry\.ollama\.ai/|ollama\.com/)?(?:library/)?")
_MANIFEST_FOLDERS = ("manifests", "manifests-v2")  # the later one wins
_GGUF_RUNNERS = ("llamacpp", "ggml")  # the first has llama.cpp's own layout
_MEDIA_TYPE = "application/vnd.ollama.image."


def find(name: str) -> Path | None:
    """Return the GGUF file of a name that `ollama list` shows. Raises InvalidRequest if its entry is unusable."""
    wanted = _normalised(name)
    for store in _stores():
        for stored_name, manifest in _manifests(store).items():
            if stored_name.lower() == wanted:
                return _model_blob(stored_name, manifest)
    return None


def name_of(blob: Path) -> str | None:
    """Return the first name that a blob has in its store."""
    return next(iter(_manifests_of(blob)), None)


def manifest_of(file: Path, name: str) -> Path | None:
    """Return the manifest with this name among those of a blob, or else its first. Other files have none."""
    blob = file if BLOB_NAME.fullmatch(file.name) else file.resolve()
    if not BLOB_NAME.fullmatch(blob.name):
        return None
    manifests = {stored_name.lower(): path for stored_name, path in _manifests_of(blob).items()}
    return manifests.get(_normalised(name)) or next(iter(manifests.values()), None)


def spellings(name: str) -> list[str]:
    """Return the names by which Ollama's clients may ask for a stored model or its blob. Other models have none."""
    path = Path(os.path.expanduser(name))
    if os.path.exists(path):
        name = (name_of(path) if BLOB_NAME.fullmatch(path.name) else None) or ""
    stored = [one for store in _stores() for one in _manifests(store) if one.lower() == _normalised(name)]
    tagged = [spelling for one in stored for spelling in (one, one.lower())]
    return list(dict.fromkeys([*tagged, *(one.removesuffix(":latest") for one in tagged)]))


def layer_blob(manifest: Path, kind: str) -> Path | None:
    """Return the file with a model's `params`, `system`, `messages` or `template`, if it has one."""
    digest = next(map(BLOB_NAME.fullmatch, _digests(manifest, kind)), None)
    return _blob(manifest, digest) if digest else None


def not_found(name: str) -> InvalidRequest:
    stores = _stores()
    expected = f"a model that Ollama has stored in {' or '.join(map(str, stores))}"
    hint = "download it with `ollama pull`, set OLLAMA_MODELS, or pass a Hugging Face id (owner/name)"
    if stored := sorted({one for store in stores for one in _manifests(store)}):
        hint += f"; the stored models are {', '.join(stored)}"
    return InvalidRequest("model", expected=expected, got=name, hint=hint)


def _normalised(name: str) -> str:
    return _DEFAULT_PREFIX.sub("", name if ":" in name else f"{name}:latest").lower()


def _stores() -> list[Path]:
    chosen = os.environ.get("OLLAMA_MODELS")
    return [Path(os.path.expanduser(store)) for store in ([chosen] if chosen else _DEFAULT_STORES)]


def _manifests(store: Path) -> dict[str, Path]:
    """Return a store's manifests by their models' names."""
    found = {}
    for folder in (store / name for name in _MANIFEST_FOLDERS):
        for path in sorted(glob.glob("*/*/*/*", root_dir=folder)):  # Path.glob raises for another user's store
            found[_DEFAULT_PREFIX.sub("", ":".join(path.rsplit("/", 1)))] = folder / path
    return found


def _manifests_of(blob: Path) -> dict[str, Path]:
    store = blob.absolute().parent.parent
    found = {}
    for name, manifest in _manifests(store).items():
        with contextlib.suppress(InvalidRequest):
            if _model_blob(name, manifest).name == blob.name:
                found[name] = manifest
    return found


def _blob(manifest: Path, digest: re.Match[str]) -> Path:
    return manifest.parents[4] / "blobs" / f"sha256-{digest[1]}"


def _objects(listed: object) -> list[dict[str, Any]]:
    return [item for item in listed if isinstance(item, dict)] if isinstance(listed, list) else []


def _layers(manifest: Path) -> list[dict[str, Any]]:
    """A pull stores only the manifests of a list that its machine can run."""
    content = read_json(manifest)
    for runner in _GGUF_RUNNERS:
        for entry in _objects(content.get("manifests")):
            digest = BLOB_NAME.fullmatch(str(entry.get("digest")))
            if entry.get("runner") == runner and digest and os.path.isfile(_blob(manifest, digest)):
                return _objects(read_json(_blob(manifest, digest)).get("layers"))
    return _objects(content.get("layers"))


def _digests(manifest: Path, kind: str) -> list[str]:
    layers = _layers(manifest)
    return [str(layer.get("digest")) for layer in layers if layer.get("mediaType") == _MEDIA_TYPE + kind]


def _model_blob(name: str, manifest: Path) -> Path:
    if _digests(manifest, "adapter"):
        problem = f"{quoted(name)} has an adapter, which is not supported"
        raise Unsupported("model", problem=problem, hint="merge it into its base model")
    digests = _digests(manifest, "model")
    digest = BLOB_NAME.fullmatch(digests[0]) if len(digests) == 1 else None
    if digest is None:
        hint = f"see {manifest}; cloud and MLX models have none"
        raise InvalidRequest("model", expected="an Ollama model with one GGUF file", got=name, hint=hint)
    blob = _blob(manifest, digest)
    if not os.path.isfile(blob):
        hint = f"there is no file {blob}; run `ollama pull {name}`"
        raise InvalidRequest("model", expected="a complete Ollama model", got=name, hint=hint)
    return blob
