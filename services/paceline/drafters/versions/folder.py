"""The layout of the learner's folder. Everything here blocks, and may raise OSError."""

import hashlib
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import filelock

from paceline.common.config.loading import parse
from paceline.common.files.atomic import write_atomically
from paceline.common.types.errors import InvalidRequest, reason_of
from paceline.drafters.versions.state import LearningState
from paceline.speculation.guardrails.state import TrialState

PRIVATE = 0o700  # the folders hold users' text


class LearningFolder:
    def __init__(self, root: str | Path) -> None:
        self.root = Path(root).expanduser().absolute()
        self.state_file = self.root / "state.json"
        self.traffic = self.root / "traffic"  # written by routers
        self.trials = self.root / "trials"  # each router's view of the canary
        self.drift_alert = self.root / "drift-alert"
        self.runs = self.root / "runs"  # this and the next: by cycle
        self.caches = self.root / "caches"
        self.versions = self.root / "versions"

    def read(self) -> LearningState:
        """Read ``state.json``, or return an empty state if it is missing. Raises InvalidRequest if it is unreadable."""
        try:
            return parse(LearningState, json.loads(self.state_file.read_bytes()), source=str(self.state_file))
        except FileNotFoundError:
            return LearningState()
        except (OSError, ValueError) as error:
            problem = f"the learner's state cannot be read: {reason_of(error)}"
            hint = "restore the file, or use a new folder"
            raise InvalidRequest(str(self.state_file), problem=problem, hint=hint) from error

    def update(self, change: Callable[[LearningState], LearningState]) -> LearningState:
        """Change the state under a lock, because the operator's commands also write it."""
        with filelock.FileLock(self.root / ".state.lock"):
            before = self.read()
            if (after := change(before)) != before:
                write_atomically(self.state_file, after.model_dump_json(indent=2).encode())
        return after

    def write_trial(self, candidate: str, replica: str, trial: TrialState) -> None:
        (self.trials / candidate).mkdir(exist_ok=True)
        write_atomically(self.trials / candidate / f"{replica}.json", trial.model_dump_json().encode())

    def read_trials(self, candidate: str) -> Iterator[TrialState]:
        for path in (self.trials / candidate).glob("*.json"):
            with suppress(FileNotFoundError, ValueError):
                yield TrialState.model_validate_json(path.read_bytes())


def checkpoint_files(folder: Path) -> list[Path]:
    return sorted([*folder.glob("config.json"), *folder.glob("*.safetensors")])


def checksum(folder: Path) -> str:
    digest = hashlib.sha256()
    for path in checkpoint_files(folder):
        with path.open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()
