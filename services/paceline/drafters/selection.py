"""Which drafters a draft worker's configuration offers and uses. Loads none of them."""

import json
import os
from pathlib import Path

from paceline.common.config.draft import DraftConfig
from paceline.common.types.errors import InvalidRequest, reason_of
from paceline.common.types.workers import AUTO
from paceline.drafters.hidden.mtp.config import MTP, has_head
from paceline.engine.loader.names import is_fake

LOOKUPS = ("ngram", "continuation")  # drafters that need no model
CPU_WINDOW_TOKENS = 1024


def drafter_names(config: DraftConfig) -> tuple[str, ...]:
    """The drafters to offer: those listed, or else all that the configuration provides for."""
    if config.drafters is not None:
        needs_auto = len(config.drafters) > 1 and AUTO not in config.drafters and config.default_drafter in {"", AUTO}
        return (*config.drafters, AUTO) if needs_auto else config.drafters
    models = [] if config.engine is None else ["model"]
    if config.hidden.checkpoint:
        models.append(checkpoint_kind(Path(os.path.expanduser(config.hidden.checkpoint)), "hidden.checkpoint"))
    return (*LOOKUPS, *models, AUTO)


def default_drafter(config: DraftConfig) -> str:
    """The drafter for sessions that name none."""
    names = drafter_names(config)
    return config.default_drafter or (AUTO if AUTO in names else names[0])


def auto_model(config: DraftConfig) -> str:
    """The model-based drafter that `auto` uses, a hidden-state one by preference; empty if there is none."""
    models = [name for name in drafter_names(config) if name not in {*LOOKUPS, AUTO}]
    return config.auto_model or max(models, key=lambda name: name != "model", default="")


def checkpoint_kind(folder: Path, field: str) -> str:
    """The name of the drafter in a checkpoint folder. Raises InvalidRequest for ``field`` if there is none."""
    if has_head(folder):
        return MTP
    try:
        return str(json.loads((folder / "config.json").read_text())["speculators_model_type"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        expected = "a drafter's folder, with config.json and model.safetensors"
        raise InvalidRequest(field, expected=expected, got=str(folder), hint=reason_of(error)) from error


def draft_window_tokens(config: DraftConfig) -> int:
    """The size of the draft model's window, or 0 for none. A GPU prefills fast enough to read everything."""
    if config.window_tokens is not None:
        return config.window_tokens
    return CPU_WINDOW_TOKENS if config.engine is not None and config.engine.device == "cpu" else 0


def draft_weights(config: DraftConfig) -> str:
    """The draft model's quantisation scheme, or empty for none."""
    engine = config.engine
    if engine is None:
        return ""
    if engine.weights or not config.auto_weights or is_fake(engine.model):
        return engine.weights
    return default_draft_weights(engine.device, engine.dtype)


def default_draft_weights(device: str, dtype: str) -> str:
    """int8 halves the bytes that a step reads and hardly changes acceptance. Only CPU kernels multiply it directly."""
    return "int8" if device == "cpu" and dtype == "bfloat16" else ""
