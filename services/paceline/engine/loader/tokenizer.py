"""Collects a model's tokenizer files, which verifiers send to other services so that all tokenize alike."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

from paceline.engine.loader import resolver
from paceline.engine.loader.model_files import GENERATION, read_eos_token_ids, read_json
from paceline.text.codec import TOKENIZER_FILE
from paceline.text.generation_config import sampling_defaults
from paceline.text.tokenizer_config import (
    ADDED_TOKENS_FILE,
    CONFIG_FILE,
    PROCESSOR_TEMPLATE_FILE,
    SPECIAL_TOKENS_FILE,
    TEMPLATE_FILE,
    TEMPLATE_FOLDER,
)

_PATTERNS = (
    TOKENIZER_FILE,
    CONFIG_FILE,
    SPECIAL_TOKENS_FILE,
    ADDED_TOKENS_FILE,
    TEMPLATE_FILE,
    PROCESSOR_TEMPLATE_FILE,
    f"{TEMPLATE_FOLDER}*.jinja",
)
NO_SAMPLING: Mapping[str, float] = MappingProxyType({})


def tokenizer_files(folder: Path, sampling: Mapping[str, float] = NO_SAMPLING) -> dict[str, bytes]:
    """Return the files that ``TextCodec`` reads, by name, with the EOS ids and sampling defaults.

    ``sampling`` applies if the folder recommends no options. A tokenizer without tokenizer.json is converted with
    transformers. Raises InvalidRequest if that fails or the generation config is invalid.
    """
    files = _read(folder)
    if TOKENIZER_FILE not in files:
        with tempfile.TemporaryDirectory() as converted:
            resolver.convert("tokenizer", folder, Path(converted))
            files = {**files, **_read(Path(converted))}
    found = sampling_defaults(read_json(folder / GENERATION)) if (folder / GENERATION).is_file() else {}
    files[GENERATION] = json.dumps({"eos_token_id": read_eos_token_ids(folder)} | dict(found or sampling)).encode()
    return files


def _read(folder: Path) -> dict[str, bytes]:
    found = sorted(path for pattern in _PATTERNS for path in folder.glob(pattern) if path.is_file())
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in found}
