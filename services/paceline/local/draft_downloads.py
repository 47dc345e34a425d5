"""Fetches the drafters that ``--draft-model auto`` considers. One that cannot be had is passed over, not an error."""

import hashlib
import os
from pathlib import Path

from paceline.common.runtime.programs.interpreter import module_command
from paceline.common.types.errors import PacelineError
from paceline.engine.kv_cache.capacity import format_bytes
from paceline.engine.loader import cache_folder, names, resolver, subprocesses
from paceline.engine.loader.footprint import file_bytes
from paceline.engine.loader.hub import download as hub
from paceline.engine.loader.hub.client import Unreachable
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.local.adapted_drafts import find_adapted

_IMPORT_MEMORY_FACTOR = 5  # of the checkpoint's size: two float32 copies and the target's embedding


class Unusable(Exception):
    """A candidate drafter cannot be used, so the next one is tried. The message is the reason shown to the user."""


class Fetcher:
    # How the user asks for a drafter, and for none.
    auto_option = "--draft-model auto"
    none_option = "--draft-model none"

    def __init__(self, progress: Progress, *, may_download: bool) -> None:
        self._progress = progress
        self._obstacle = "" if may_download else f"a local target downloads it only with {self.auto_option}"

    def fetch(self, name: str, *, has_tokenizer: bool = True) -> LocalModel:
        """Return a catalogue model, without contacting the hub if it is on disk. Raises Unusable."""
        title = names.parse(name).model_id
        is_demo = name == names.DEMO
        folder = resolver.demo_folder() if is_demo else hub.complete_copy(name, has_tokenizer=has_tokenizer)
        if folder is not None and os.path.isdir(folder):
            return LocalModel(folder, title)
        if self._obstacle:
            raise Unusable(f"it is not on disk, and {self._obstacle}")
        self._progress(f"draft: downloading {title}; {self.none_option} starts without it")
        try:
            return resolver.resolve(name, self._progress)
        except (PacelineError, OSError) as error:
            if isinstance(error, Unreachable):  # each further attempt could wait for a timeout
                self._obstacle = "the hub cannot be reached"
            raise self._failure(error) from error

    def fetch_checkpoint(self, name: str, target: LocalModel, available_bytes: int) -> Path:
        """Return a published hidden-state drafter in our format, bound to the target. Raises Unusable."""
        published = self.fetch(name, has_tokenizer=False)
        model_id = name.rpartition("/")[2]  # a checkpoint is named after its folder

        def build(staging: Path) -> Path:
            self._require_import_memory(published, available_bytes)
            self._progress(f"draft: importing {name}, on its first use only")
            # Another process, so that `serve` neither imports torch nor keeps the memory.
            command = module_command("paceline.drafters.hidden", "import", "--model", str(target.folder))
            subprocesses.run_tool(
                [*command, str(published.folder), str(staging / "out" / model_id)], "the import failed"
            )
            return resolver.with_source(staging / "out", published.folder)

        try:
            key = hashlib.sha256(f"{published.folder} {fingerprint(target.folder)}".encode()).hexdigest()[:32]
            folder = cache_folder.ensure_built(
                cache_folder.cache_entry("models", f"drafter-{key}"), build, self._progress
            )
            return folder / model_id
        except (PacelineError, OSError) as error:
            raise self._failure(error) from error

    def adapted(self, target: LocalModel, base: LocalModel) -> Path | None:
        return find_adapted(target, base, self._progress)

    def _require_import_memory(self, published: LocalModel, available_bytes: int) -> None:
        if (needed := import_bytes(published)) > available_bytes:
            raise Unusable(f"importing it needs about {format_bytes(needed)} of memory")

    def _failure(self, error: Exception) -> Exception:
        return Unusable(str(error))


def import_bytes(published: LocalModel) -> int:
    return _IMPORT_MEMORY_FACTOR * file_bytes(published)
