"""Supplies settings that vLLM reads from Qwen3.5's original configuration, and that a GGUF file does not have.

They are not written into the expanded copy, because that would change the fingerprint that stored data is bound to.
"""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json

_TEXT_TYPES = ("qwen3_5_text", "qwen3_5_moe_text")
_ORIGINAL = {
    "mamba_ssm_dtype": "float32",  # otherwise vLLM rounds the recurrent states to the model's dtype
    "mtp_num_hidden_layers": 1,
}


def with_missing_settings(folder: Path, hf_overrides: Mapping[str, Any]) -> Any:
    """Return vLLM's ``hf_overrides``, given the user's. Only a function reaches the head's configuration too."""
    config = read_json(folder / CONFIG)
    missing = {name: value for name, value in _ORIGINAL.items() if name not in config}
    if config.get("model_type") not in _TEXT_TYPES or not missing:
        return hf_overrides
    return {**missing, **hf_overrides} if hf_overrides else partial(_updated, missing)


def as_mapping(hf_overrides: Any) -> Any:
    """Return the settings in a result of ``with_missing_settings``. A function's text differs in every process."""
    return hf_overrides.args[0] if isinstance(hf_overrides, partial) else hf_overrides


def _updated(settings: Mapping[str, Any], config: Any) -> Any:
    config.update(dict(settings))
    return config
