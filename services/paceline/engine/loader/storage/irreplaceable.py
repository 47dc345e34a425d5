"""Finds what a model folder in the cache holds that Paceline could not make again."""

import os
import re
from pathlib import Path

from paceline.engine.loader.checkpoint.model_files import SAFETENSORS, is_metadata
from paceline.engine.loader.checkpoint.weight_links import has_links
from paceline.engine.loader.names import DEMO
from paceline.engine.loader.resolver import SOURCE_FILE

_OWN_FILE = re.compile(
    r"""
    (config|generation_config|tokenizer|tokenizer_config|special_tokens_map|vocab)\.json
    | merges\.txt
    | (pytorch_)?model[-0-9of]*\.safetensors(\.index\.json)?
    | weights\.(links|converted)
    | .+\.reference
    | \.source
    """,
    re.VERBOSE,
)


def is_last_copy(folder: Path, source: Path | None) -> bool:
    """Whether a folder has weights of its own, and what they were made from is unknown, gone or replaced."""
    if _is_demo(folder) or has_links(folder):
        return False
    if source is None or not os.path.exists(source):
        return True
    record = folder / SOURCE_FILE
    return record.exists() and source.stat().st_mtime_ns > record.stat().st_mtime_ns


def added_files(folder: Path) -> list[str]:
    """Return the files that Paceline does not write, and those that changed after it had finished the folder."""
    written_last = folder / (SAFETENSORS if _is_demo(folder) else SOURCE_FILE)  # 0.3.0 recorded no source

    def is_added(path: Path) -> bool:
        # By ctime, because a file that is moved here keeps its mtime.
        if written_last.exists() and path.lstat().st_ctime_ns > written_last.stat().st_ctime_ns:
            return True
        is_copied = is_metadata(path.name) and not _is_demo(folder)  # from the source of a conversion
        return not (is_copied or _OWN_FILE.fullmatch(path.name))

    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file() and is_added(path))


def _is_demo(folder: Path) -> bool:
    return folder.name.startswith(f"{DEMO}-")
