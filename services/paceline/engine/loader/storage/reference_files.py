"""Where the logits of ``reference`` are cached. This module needs no torch."""

from pathlib import Path

from paceline.engine.loader import cache_folder

_FOLDER = "references"


def path(fingerprint: str, variant: str) -> Path:
    return cache_folder.cache_entry(_FOLDER, _name(fingerprint, variant))


def delete_all(fingerprint: str) -> None:
    for file in (cache_folder.cache_root() / _FOLDER).glob(_name(fingerprint, "*")):
        file.unlink(missing_ok=True)


def _name(fingerprint: str, variant: str) -> str:
    return f"{fingerprint[:32]}-{variant}.reference"
