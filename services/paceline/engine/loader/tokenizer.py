"""The tokenizer of a model folder as bytes: what a target ships so that others turn text into the same tokens."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

from paceline.engine.loader import models
from paceline.engine.loader.model_files import GENERATION, end_tokens, read_json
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

TOKENIZER = TOKENIZER_FILE
_SHIPPED = (
    TOKENIZER, CONFIG_FILE, SPECIAL_TOKENS_FILE, ADDED_TOKENS_FILE, TEMPLATE_FILE, PROCESSOR_TEMPLATE_FILE,
    f"{TEMPLATE_FOLDER}*.jinja",
)  # fmt: skip
NO_SAMPLING: Mapping[str, float] = MappingProxyType({})


def tokenizer_files(folder: Path, sampling: Mapping[str, float] = NO_SAMPLING) -> dict[str, bytes]:
    """File name → content: what ``text.codec.TextCodec`` reads, and the end-of-sequence ids.

    A tokenizer without a tokenizer.json is converted with transformers.

    Args:
        sampling: options to recommend where the folder recommends none.

    Raises InvalidRequest if the tokenizer cannot be converted, and what ``end_tokens`` and ``recommended`` raise.
    """
    files = _read(folder)
    if TOKENIZER not in files:
        with tempfile.TemporaryDirectory() as converted:
            models.convert("tokenizer", folder, Path(converted))
            files = {**files, **_read(Path(converted))}
    found = sampling_defaults(read_json(folder / GENERATION)) if (folder / GENERATION).is_file() else {}
    files[GENERATION] = json.dumps({"eos_token_id": end_tokens(folder)} | dict(found or sampling)).encode()
    return files


def _read(folder: Path) -> dict[str, bytes]:
    found = sorted(path for pattern in _SHIPPED for path in folder.glob(pattern) if path.is_file())
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in found}
