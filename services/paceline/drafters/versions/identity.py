"""What a learner's folder belongs to: one target, and its hidden-state drafter if it has one.

The draft model is no part of it: `paceline serve` may choose another at each start, and recorded text suits them all.
"""

import hashlib
from pathlib import Path

from paceline.common.config.learner import LearnerConfig
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.workers import TRAINABLE_DRAFTERS
from paceline.drafters.selection import checkpoint_kind
from paceline.drafters.versions.folder import checksum
from paceline.engine.loader import cache_folder, names


def identity(config: LearnerConfig) -> tuple[str, str]:
    """Return the model id and the checkpoint's checksum. Raises InvalidRequest if they cannot be learned from."""
    engine, base = config.engine, Path(config.checkpoint).expanduser()
    if names.is_fake(engine.model):
        raise InvalidRequest("model", expected="a model with weights to train a drafter for", got=engine.model)
    if config.checkpoint and (kind := checkpoint_kind(base, "checkpoint")) not in TRAINABLE_DRAFTERS:
        hint = "leave it empty to train a first drafter"
        raise InvalidRequest("checkpoint", expected="a dspark or dflash drafter", got=kind, hint=hint)
    model_id = engine.model_id or names.quantised_model_id(names.parse(engine.model).model_id, engine.weights)
    return model_id, checksum(base) if config.checkpoint else ""


def default_root() -> Path:
    return cache_folder.cache_root() / "learn"


def default_folder(config: LearnerConfig) -> Path:
    return default_root() / hashlib.sha256(repr(identity(config)).encode()).hexdigest()[:16]
