"""Replaces a file so that readers see either all of the old content or all of the new."""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

PRIVATE_FILE = 0o600
PRIVATE_FOLDER = 0o700
ORDINARY_FILE = 0o666  # less the umask
_STAGED = ".paceline-staged-"


@contextmanager
def replacing(path: Path, mode: int = ORDINARY_FILE) -> Iterator[Path]:
    """Yield a new file, which takes the place of ``path`` if the block succeeds. A symbolic link is followed."""
    path = Path(os.path.realpath(path))
    staged = path.with_name(f".{path.name[:48]}{_STAGED}{secrets.token_hex(6)}")
    staged.touch(mode, exist_ok=False)
    try:
        yield staged
        staged.replace(path)
    finally:
        staged.unlink(missing_ok=True)


def write_atomically(path: Path, content: bytes, mode: int = ORDINARY_FILE) -> None:
    with replacing(path, mode) as staged, staged.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def remove_staged(folder: Path) -> None:
    """Delete what a killed process left unfinished. Nothing else may be writing to the folder."""
    for path in folder.glob(f".*{_STAGED}*"):
        path.unlink(missing_ok=True)
