"""Translates the PARAMETER lines of an Ollama model, which its manifest keeps in a layer of their own."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from paceline.common.types.errors import InvalidRequest, reason_of
from paceline.common.types.params import SamplingParams
from paceline.engine.loader import ollama
from paceline.engine.loader.checkpoint.model_files import read_json

DEFAULTS = {"temperature": 0.8, "top_k": 40, "top_p": 0.9}  # DefaultOptions in Ollama's api/types.go

_OPTIONS = {
    "temperature": "temperature",
    "top_k": "top_k",
    "top_p": "top_p",
    "min_p": "min_p",
    "repeat_penalty": "repetition_penalty",
    "presence_penalty": "presence_penalty",
    "frequency_penalty": "frequency_penalty",
    "stop": "stop",
}
_NO_PENALTIES = {"repeat_penalty": 1.0, "presence_penalty": 0.0, "frequency_penalty": 0.0}
# Parameters that change Ollama's output but are not applied here, with the value that turns each off.
_NOT_APPLIED = {"mirostat": 0, "num_predict": -1, "seed": -1, "tfs_z": 1, "typical_p": 1}


def read(manifest: Path, warn: Callable[[str], None]) -> dict[str, Any]:
    """Return the defaults by ``SamplingParams`` field. The model works without them, so faults are only warnings."""
    try:
        blob = ollama.layer_blob(manifest, "params")
        stored = read_json(blob) if blob else {}
    except InvalidRequest as error:
        warn(f"the model's Ollama parameters are ignored: {reason_of(error)}")
        return {}
    if stored.get("repeat_last_n") == 0:
        stored |= _NO_PENALTIES
    for key, off in _NOT_APPLIED.items():
        if stored.get(key) not in (None, off):
            warn(f"the Ollama parameter {key} is ignored, because Paceline has no such default")
    defaults = {}
    for key, name in _OPTIONS.items():
        if stored.get(key) is not None:
            try:
                defaults[name] = _translated(name, stored[key])
            except InvalidRequest as error:
                warn(f"the Ollama parameter {key} is ignored: {reason_of(error)}")
    return defaults


def _translated(name: str, value: Any) -> Any:
    if name == "stop":
        value = tuple(value) if isinstance(value, list) else (value,)
    elif name in {"temperature", "top_k"} and type(value) in {int, float}:
        value = max(value, 0)  # a negative value means the same
        if name == "top_k" and value % 1 == 0:
            value = int(value)
    SamplingParams(**{name: value})
    return value
