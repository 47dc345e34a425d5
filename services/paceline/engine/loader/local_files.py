"""Finds the model that a path on this machine stands for."""

import contextlib
import os
import re
from pathlib import Path

from paceline.common.types.errors import InvalidRequest, reason_of
from paceline.engine.loader.checkpoint.model_files import CONFIG, is_checkpoint, refuse_peft_adapter
from paceline.engine.loader.gguf import files as gguf_files

_HUB_CACHE_FOLDER = re.compile(r"models--(.+)")
_SNAPSHOTS = "snapshots"


def find_model(path: Path) -> Path:
    """Return a GGUF file, or a folder whose files the loader has yet to check.

    Raises InvalidRequest if the path is unreadable, is another kind of file, or holds several models.
    """
    try:
        return _model_in(path) if path.is_dir() else _checked_file(path)
    except OSError as error:
        expected = "a readable file or folder"
        raise InvalidRequest("model", expected=expected, got=str(path), hint=reason_of(error)) from error


def cached_repository(folder: Path) -> str | None:
    """Return ``owner/name`` for a repository's folder in a Hugging Face cache."""
    match = os.path.isdir(folder / _SNAPSHOTS) and _HUB_CACHE_FOLDER.fullmatch(folder.resolve().name)
    return match[1].replace("--", "/") if match else None


def _checked_file(path: Path) -> Path:
    if gguf_files.is_gguf(path):
        return path
    if path.is_file():
        path.open("rb").close()  # an unreadable file may well be a GGUF file
    hint = f"pass its folder, {path.parent}" if (path.parent / CONFIG).is_file() else ""
    raise InvalidRequest("model", expected="a GGUF file or a folder", got=str(path), hint=hint)


def _model_in(folder: Path) -> Path:
    names = os.listdir(folder)
    if is_checkpoint(names):
        return folder
    refuse_peft_adapter(folder)
    if cached_repository(folder):
        return _model_in(_current_snapshot(folder))
    checkpoints = [path.parent for path in folder.glob(f"[!.]*/{CONFIG}")]
    repositories = [folder / name for name in names if cached_repository(folder / name)]
    files = gguf_files.find_models(folder)
    if len(files) == 1:
        return files[0]
    if files or (CONFIG not in names and (checkpoints or repositories)):
        raise _choice_needed(folder, files or [*checkpoints, *repositories])
    return folder


def _current_snapshot(repository: Path) -> Path:
    """Return the main branch's snapshot, or else the only one."""
    snapshots = {path.name: path for path in (repository / _SNAPSHOTS).iterdir() if path.is_dir()}
    with contextlib.suppress(OSError, ValueError, KeyError):
        return snapshots[(repository / "refs" / "main").read_text().strip()]
    if not snapshots:
        hint = f"download it with `paceline models fetch {cached_repository(repository)}`"
        raise InvalidRequest("model", expected="a cached repository with a snapshot", got=str(repository), hint=hint)
    if len(snapshots) > 1:
        raise _choice_needed(repository, list(snapshots.values()))
    return next(iter(snapshots.values()))


def _choice_needed(folder: Path, models: list[Path]) -> InvalidRequest:
    hint = f"pass {' or '.join(sorted(map(str, models)))}"
    return InvalidRequest("model", expected="the folder of one model", got=str(folder), hint=hint)
