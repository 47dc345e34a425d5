"""Draft adapters: low-rank updates of a draft model. Reading one here needs no torch.

An adapter is a folder with config.json and model.safetensors. For a matrix NAME of the base model, the tensors
NAME.up and NAME.down are the factors of its update. Any other tensor replaces the base model's of the same name.
"""

import hashlib
from pathlib import Path
from typing import Literal

from pydantic import Field

from paceline.common.config.base import VersionedConfig
from paceline.common.config.loading import parse
from paceline.common.types.errors import InvalidRequest, reason_of
from paceline.engine.loader.checkpoint.model_files import CONFIG, SAFETENSORS, read_json

UP, DOWN = ".up", ".down"
DRAFT_TOKENS = 4  # per round, for the accepted length that an adapter records


class AdapterConfig(VersionedConfig):
    format_name = "draft adapter"

    format_version: int = 1
    model_type: Literal["paceline_draft_adapter"] = "paceline_draft_adapter"
    base: str = Field(min_length=1)
    """The model that it updates, as --draft-model takes it."""
    base_fingerprint: str
    weights_sha256: str
    temperature: float = Field(1.0, gt=0)
    """Divides the logits. The stored weight of the final norm already includes it."""
    target: str = ""
    """The model that wrote the training text."""
    num_tokens: int = Field(0, ge=0)
    """The length of that text, in the target's tokens, including that of the adapters that this one continues."""
    accepted_length: float | None = Field(None, ge=1)
    """Measured on held-out answers of that target."""


def is_adapter(folder: Path) -> bool:
    try:
        return bool(read_json(folder / CONFIG).get("model_type") == AdapterConfig.model_fields["model_type"].default)
    except InvalidRequest:
        return False


def read_adapter(folder: Path) -> AdapterConfig:
    """Raises InvalidRequest if either file is damaged, or the format is newer."""
    config = parse(AdapterConfig, read_json(folder / CONFIG), source=str(folder / CONFIG))
    weights = folder / SAFETENSORS
    try:
        digest = hashlib.sha256(weights.read_bytes()).hexdigest()
    except OSError as error:
        raise InvalidRequest("model", problem=f"{weights} cannot be read: {reason_of(error)}") from error
    if digest != config.weights_sha256:
        problem = f"the draft adapter is damaged: {weights} does not match its checksum"
        raise InvalidRequest("model", problem=problem, hint="adapt the draft again")
    return config
