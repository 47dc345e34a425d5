"""Translates vLLM's options for the sampling defaults into settings."""

import json
import os
from pathlib import Path
from typing import Any

from paceline.common.config.verifier import SamplingConfig
from paceline.common.files.text import open_text
from paceline.common.types.errors import InvalidRequest, quoted, reason_of
from paceline.text.generation_config import GENERATION_FILE

_SOURCE_OPTION = "--generation-config"
_OVERRIDE_OPTION = "--override-generation-config"
_MAX_FILE_BYTES = 1 << 20
_LIMIT = "max_new_tokens"
_KEYS = {name: f"verifier.sampling.{name}" for name in SamplingConfig.model_fields}
_KEYS[_LIMIT] = "router.max_tokens_limit"


def generation_settings(source: str, override: str | None) -> list[str]:
    """Return arguments for ``--set``. Raises InvalidRequest."""
    settings = [] if source == "auto" else ["verifier.sampling_source=none"]
    values = {} if source in {"auto", "vllm"} else _read(Path(os.path.expanduser(source)))
    if override is not None:
        values |= _parse(override, _OVERRIDE_OPTION)
    for name, value in values.items():
        if name not in _KEYS:
            problem = f"{quoted(name)} is not an option that can have a default"
            raise InvalidRequest(_OVERRIDE_OPTION, problem=problem, hint=f"use {', '.join(_KEYS)}")
        settings.append(f"{_KEYS[name]}={json.dumps(value, ensure_ascii=False)}")
    return settings


def _read(path: Path) -> dict[str, Any]:
    expected = f"`auto`, `vllm` or a folder with a {GENERATION_FILE}"
    with open_text(path / GENERATION_FILE if os.path.isdir(path) else path, _SOURCE_OPTION, expected) as file:
        file.limit_size(_MAX_FILE_BYTES)
        config = _parse("".join(file.chunks()), file.name)
    return {name: value for name, value in config.items() if name in _KEYS and value is not None}


def _parse(text: str, field: str) -> dict[str, Any]:
    hint = 'write an object such as {"temperature": 0.6}'
    try:
        values = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(field, problem=f"this is not valid JSON: {reason_of(error)}", hint=hint) from error
    if not isinstance(values, dict):
        raise InvalidRequest(field, problem="this is not a JSON object", hint=hint)
    return values
