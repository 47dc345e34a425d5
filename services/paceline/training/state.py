"""The files from which a killed run resumes: its state, and its metrics log."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

import torch
from torch import Tensor

from paceline.common.files.atomic import replacing
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.format_version import FORMAT_VERSION_KEY, check_format_version

STATE_FILE = "state.pt"
LOG_FILE = "log.jsonl"
FORMAT_VERSION = 1


@dataclass(frozen=True)
class TrainingState:
    """A run after ``step`` steps. The field names are the keys of ``state.pt``."""

    step: int
    elapsed_s: float
    weights: dict[str, Tensor]
    optimiser: dict[str, Any]
    caches: list[int]  # the number of samples in each cache, to detect a change of caches


def save(folder: Path, state: TrainingState) -> None:
    """Write the state atomically."""
    with replacing(folder / STATE_FILE) as staged:
        torch.save({FORMAT_VERSION_KEY: FORMAT_VERSION, **vars(state)}, staged)


def load(folder: Path) -> TrainingState:
    """Read the saved state into host memory. Raises InvalidRequest if there is none or its format is newer."""
    path = folder / STATE_FILE
    if not path.is_file():
        hint = "train without --resume"
        raise InvalidRequest("resume", expected=f"a folder with {STATE_FILE}", got=str(folder), hint=hint)
    # By default tensors return to the GPU that saved them, which may belong to another rank or not exist.
    fields = torch.load(path, map_location="cpu", weights_only=True)
    check_format_version(path, fields, FORMAT_VERSION)
    fields.pop(FORMAT_VERSION_KEY, None)
    return TrainingState(**fields)


def open_log(folder: Path, num_steps: int) -> TextIO:
    """Open the log, which has one JSON line per step. Lines after ``num_steps`` are dropped, as those steps rerun."""
    path = folder / LOG_FILE
    lines = path.read_text().splitlines()[:num_steps] if num_steps and path.exists() else []
    path.write_text("".join(line + "\n" for line in lines))
    return path.open("a", buffering=1)
