"""The hyperparameters of a training run. This module does not import torch."""

import dataclasses
import json
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from paceline.common.types.errors import Described, InvalidRequest
from paceline.common.types.format_version import FORMAT_VERSION_KEY, check_format_version
from paceline.drafters.hidden.shape import DrafterShape

RECIPE_FILE = "recipe.json"
FORMAT_VERSION = 1
_STORED_KEYS = {  # fields that have another name in recipe.json
    "batch_size": "samples",
    "min_lr_ratio": "floor",
    "warmup_steps": "warm_up",
    "max_grad_norm": "clip",
    "backprop_confidence": "confidence_teaches",
}


@dataclass(frozen=True, slots=True)
class Recipe(DrafterShape):
    """Everything that determines a run, apart from its caches. Exactly one of ``steps`` and ``minutes`` is set.

    With ``steps``, the run is reproducible even if it is killed and resumed. With ``minutes``, the learning rate
    follows the clock.
    """

    model: str = "demo"
    mask_token_id: int = 0
    init: str = "target"  # or "random", or the folder of a trained drafter, which keeps its shape and vocabulary
    init_layers: tuple[int, ...] = ()  # the target layers to copy; empty for the last ones
    steps: int | None = None
    minutes: float | None = None
    batch_size: int = 2  # samples per step, over all processes
    anchors: int = 64  # maximum blocks per sample
    learning_rate: float = 1e-3
    min_lr_ratio: float = 0.02  # the final learning rate, relative to the peak
    warmup_steps: int = 50
    max_grad_norm: float = 1.0
    seed: int = 0
    cross_entropy: float = 0.1
    distillation: float = 1.0  # the initial weight, which decays linearly to zero
    total_variation: float = 0.9
    confidence: float = 1.0
    backprop_confidence: bool = False  # whether the confidence loss also trains the layers below its head
    gamma: float = 4.0
    freeze_projection: bool = False  # so that verifiers need no new projector
    extend_vocab: int = 0  # with an ``init`` folder: the size up to which the samples' tokens join its vocabulary

    def __post_init__(self) -> None:
        if (self.steps is None) == (self.minutes is None):
            expected = "either steps or minutes"
            raise InvalidRequest("steps", expected=expected, got=Described("neither" if self.steps is None else "both"))
        if self.init_folder is not None and not self.init_folder.is_dir():
            raise InvalidRequest("init", expected="target, random or a drafter's folder", got=self.init)
        for name in ("steps", "minutes", "batch_size", "anchors", "learning_rate", "max_grad_norm", "gamma"):
            value = getattr(self, name)
            if value is not None and not 0 < value < math.inf:
                raise InvalidRequest(name, expected="more than 0", got=value)

    @property
    def init_folder(self) -> Path | None:
        """The drafter to fine-tune, or None to create a new one."""
        return None if self.init in ("target", "random") else Path(self.init)

    def learning_rate_at(self, step: int, progress: float) -> float:
        """Apply linear warm-up and cosine decay. ``progress`` is the completed fraction of the run."""
        warmup = min(1.0, (step + 1) / max(self.warmup_steps, 1))
        cosine = 0.5 * (1 + math.cos(math.pi * min(max(progress, 0.0), 1.0)))
        return self.learning_rate * warmup * (self.min_lr_ratio + (1 - self.min_lr_ratio) * cosine)

    def copied_layers(self, num_target_layers: int) -> tuple[int, ...] | None:
        """Return the target layers that initialise the drafter's, or None for random weights."""
        if self.init == "random":
            return None
        return self.init_layers or tuple(range(num_target_layers - self.layers, num_target_layers))

    def save(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        stored = {_STORED_KEYS.get(name, name): value for name, value in dataclasses.asdict(self).items()}
        (folder / RECIPE_FILE).write_text(json.dumps({FORMAT_VERSION_KEY: FORMAT_VERSION, **stored}, indent=2) + "\n")

    @classmethod
    def load(cls, folder: Path) -> Recipe:
        """Read ``recipe.json``. Raises InvalidRequest if it is missing or from a newer version."""
        try:
            stored: dict[str, Any] = json.loads((folder / RECIPE_FILE).read_text())
        except FileNotFoundError as error:
            raise InvalidRequest("resume", expected=f"a folder with {RECIPE_FILE}", got=str(folder)) from error
        check_format_version(folder / RECIPE_FILE, stored, FORMAT_VERSION)
        stored.pop(FORMAT_VERSION_KEY, None)
        names = {_STORED_KEYS.get(field.name, field.name): field.name for field in dataclasses.fields(cls)}
        if unknown := sorted(stored.keys() - names.keys()):
            problem = "this field is unknown"
            raise InvalidRequest(f"{RECIPE_FILE}.{unknown[0]}", problem=problem, hint="remove it, or upgrade Paceline")
        stored["init_layers"] = tuple(stored.get("init_layers", ()))
        return cls(**{names[key]: value for key, value in stored.items()})
