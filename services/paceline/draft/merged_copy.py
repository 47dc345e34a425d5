"""A learned adapter as an ordinary checkpoint, which exists only while an engine loads it.

Its weights hold what tenants wrote, so nothing made from them may stay on disk.
"""

import asyncio
import fcntl
import os
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

from paceline.common.config.draft import DraftEngineConfig
from paceline.common.runtime.programs.interpreter import module_command
from paceline.common.types.errors import Unavailable
from paceline.draft.engine_thread import LOAD_LIMIT_S
from paceline.engine.loader import names, resolver
from paceline.engine.loader.storage import reference_files

MODEL = "model"
FINGERPRINT = "fingerprint"  # a file, written before anything is cached under that of the copy
_PREFIX = "paceline-version-"


@asynccontextmanager
async def merged_copy(engine: DraftEngineConfig, draft: resolver.LocalModel, adapter: Path) -> AsyncIterator[str]:
    """Yield the copy's model name. Raises Unavailable, TimeoutError or OSError."""
    folder = Path(tempfile.mkdtemp(prefix=_PREFIX))  # which only its owner can read
    name = f"{folder / MODEL}{names.ModelName(MODEL, draft.layers).suffix}"
    with _locked(folder):
        try:
            await _merge(draft.base or draft, adapter, folder, engine.model_copy(update={"model": name}))
            yield name
        finally:
            await asyncio.to_thread(_delete, folder)


def delete_abandoned_copies() -> None:
    """Clean up after workers that were killed during a load. Blocks."""
    for folder in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*"):
        with suppress(OSError):  # it is in use, or already gone
            if folder.lstat().st_uid == os.getuid() and any(folder.iterdir()):  # an empty one is about to be locked
                with _locked(folder):
                    _delete(folder)


async def _merge(base: resolver.LocalModel, adapter: Path, folder: Path, engine: DraftEngineConfig) -> None:
    arguments = (
        str(base.folder),
        str(adapter),
        str(folder),
        engine.model_dump_json(ensure_ascii=True),
        str(os.getpid()),
    )
    command = module_command("paceline.draft.merging", *arguments)
    process = await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        async with asyncio.timeout(LOAD_LIMIT_S):
            output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        last_line = output.decode(errors="replace").strip().rpartition("\n")[2]
        raise Unavailable(f"cannot merge it into {base.model_id} (exit code {process.returncode}): {last_line}")


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)


def _delete(folder: Path) -> None:
    with suppress(FileNotFoundError):
        reference_files.delete_all((folder / FINGERPRINT).read_text())
    shutil.rmtree(folder)
