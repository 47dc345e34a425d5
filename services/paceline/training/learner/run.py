"""The on-disk state of a training cycle. The learner polls it for progress, and a restarted cycle resumes from it."""

import re
import shutil
from pathlib import Path
from typing import ClassVar, Self

from paceline.common.config.base import StrictConfig
from paceline.common.files.atomic import write_atomically
from paceline.drafters.versions.folder import LearningFolder
from paceline.drafters.versions.state import Version

OWN_NAME = re.compile(r"\d{6,}|learned-\d+(-[0-9a-f]{8})?")  # of a cycle or a version; others are the user's


class RunRecord(StrictConfig):
    """A small file. One that a stage writes last marks the stage as complete."""

    file_name: ClassVar[str]

    @classmethod
    def read(cls, folder: Path) -> Self | None:
        try:
            return cls.model_validate_json((folder / cls.file_name).read_bytes())
        except FileNotFoundError, NotADirectoryError, ValueError:
            return None

    def write(self, folder: Path) -> None:
        write_atomically(folder / self.file_name, self.model_dump_json().encode())


class Origin(RunRecord):
    """What a cycle's training began from."""

    file_name = "origin.json"

    draft_model: str = ""  # the fingerprint of its weights; empty for a hidden-state drafter
    parent: str = ""  # a version's model id; empty for none


class CacheSummary(RunRecord):
    file_name = "summary.json"

    tenants: tuple[str, ...]
    num_tokens: int
    num_trained_tokens: int


class CycleResult(RunRecord):
    file_name = "result.json"

    message: str
    version: Version | None = None  # None unless training paid
    duration_s: float = 0.0


class Run:
    """One cycle. Its folder begins as the traffic folder, which the loop renames."""

    def __init__(self, folder: LearningFolder, cycle: int) -> None:
        self.folder = folder
        self.path = folder.runs / f"{cycle:06d}"
        self.cache = folder.caches / self.path.name
        self.training = self.path / "training"
        self.drafter = self.training / "drafter"
        self._progress = self.path / "progress"

    def report(self, message: str) -> None:
        staged = self._progress.with_suffix(".part")
        staged.write_text(message, encoding="utf-8")
        staged.replace(self._progress)

    def progress(self) -> str:
        return self._progress.read_text(encoding="utf-8") if self._progress.exists() else "loading the model"

    def discard_training(self) -> None:
        """Keep only the traffic and the training data."""
        (self.path / CycleResult.file_name).unlink(missing_ok=True)
        remove(self.training)
        (self.path / Origin.file_name).unlink(missing_ok=True)


def caches_by_age(folder: LearningFolder) -> list[tuple[Path, CacheSummary]]:
    """Return the complete caches, newest first."""
    paths = sorted((path for path in folder.caches.iterdir() if OWN_NAME.fullmatch(path.name)), reverse=True)
    return [(path, summary) for path in paths if (summary := CacheSummary.read(path)) is not None]


def remove(*folders: Path) -> None:
    for folder in folders:
        if folder.is_dir():
            shutil.rmtree(folder)
