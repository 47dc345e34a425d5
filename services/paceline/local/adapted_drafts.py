"""The drafts that ``paceline adapt`` has made on this machine: for each target, the best one of each base model."""

import shutil
from contextlib import suppress
from pathlib import Path

from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader import cache_folder, resolver
from paceline.engine.loader.checkpoint.adapter import read_adapter
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel, Progress


def target_folder(target: LocalModel) -> Path:
    """Return the folder of a target's answers and drafts. It depends on the weights, not on their name."""
    return _root() / _key(target)


def find_adapted(target: LocalModel, base: LocalModel, progress: Progress) -> Path | None:
    """Return the adapter of ``base`` for ``target``, if there is one. A damaged one is reported and passed over."""
    if not _root().is_dir():  # avoids hashing the target
        return None
    for adapter in _newest_first(target_folder(target) / _key(base)):
        try:
            read_adapter(adapter)
        except InvalidRequest as error:
            progress(f"draft: skipping {adapter.name}: {error}; `paceline adapt` makes a new one")
        else:
            return adapter
    return None


def all_adapted(target: LocalModel) -> list[Path]:
    """Return the newest adapter of each base model, unchecked."""
    if target.pending is not None or not _root().is_dir():
        return []
    return [adapter for parent in sorted(target_folder(target).glob("*/")) for adapter in _newest_first(parent)[:1]]


def install_adapted(target: LocalModel, base: LocalModel, staged: Path) -> Path:
    """Move an adapter into place, under a model id of its own, and return its folder."""
    parent = target_folder(target) / _key(base)
    parent.mkdir(exist_ok=True)
    name = base.model_id.rpartition("/")[2]
    installed = parent / f"{name}-adapted-{read_adapter(staged).weights_sha256[:8]}"
    shutil.rmtree(installed, ignore_errors=True)  # a damaged copy
    staged.rename(installed)
    installed.touch()
    # The previous one stays, since a running cluster may have to restart a worker with it.
    for outdated in _newest_first(parent)[2:]:
        with suppress(InvalidRequest):
            shutil.rmtree(resolver.merged_folder(read_adapter(outdated)), ignore_errors=True)
        shutil.rmtree(outdated)
    return installed


def _root() -> Path:
    return cache_folder.cache_root() / "adapted"


def _key(model: LocalModel) -> str:
    return fingerprint(model.folder, model.layers)[:16]


def _newest_first(parent: Path) -> list[Path]:
    return sorted(parent.glob(f"*-adapted-{'[0-9a-f]' * 8}/"), key=lambda path: path.stat().st_mtime_ns, reverse=True)
