"""Replaces a file so that readers see either all of the old content or all of the new."""

import os
from pathlib import Path


def write_atomically(path: Path, content: bytes) -> None:
    staging = path.with_name(f".{path.name}.{os.getpid()}")
    with staging.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    staging.replace(path)
