"""Collects a model's tokenizer files, which verifiers send to other services so that all tokenize alike."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from types import MappingProxyType

from paceline.engine.loader import resolver
from paceline.engine.loader.model_files import FROM_GGUF, GENERATION, read_eos_token_ids, read_json
from paceline.text.chat import ChatTemplate
from paceline.text.codec import TOKENIZER_FILE
from paceline.text.end_of_turn import with_ends_of_turn
from paceline.text.generation_config import sampling_defaults
from paceline.text.tokenizer_config import (
    ADDED_TOKENS_FILE,
    CONFIG_FILE,
    PROCESSOR_TEMPLATE_FILE,
    SPECIAL_TOKENS_FILE,
    TEMPLATE_FILE,
    TEMPLATE_FOLDER,
    read_object,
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
_Files = tuple[tuple[str, bytes], ...]  # names and contents


def tokenizer_files(folder: Path, sampling: Mapping[str, float] = NO_SAMPLING) -> dict[str, bytes]:
    """Return the files that ``TextCodec`` reads, by name, with the EOS ids and sampling defaults.

    ``sampling`` applies if the folder recommends no options. A tokenizer without tokenizer.json is converted with
    transformers. Raises InvalidRequest if that fails or the generation config is invalid.
    """
    files, eos = _completed(folder, _read(folder), tuple(read_eos_token_ids(folder)))
    found = sampling_defaults(read_json(folder / GENERATION)) if (folder / GENERATION).is_file() else {}
    generation = {"eos_token_id": eos} | dict(found or sampling)
    return {**files, GENERATION: json.dumps(generation).encode()}


def end_token_ids(folder: Path) -> list[int]:
    """Return the ids that end generation, as in ``tokenizer_files``. The folder need not have a tokenizer."""
    declared = read_eos_token_ids(folder)
    if not (stored := _read(folder)):
        return declared
    _, eos = _completed(folder, stored, tuple(declared))
    return list(eos)


def has_chat_template(folder: Path) -> bool:
    """Whether a model has a usable chat template, which tells a chat model from a base model."""
    return ChatTemplate(dict(_read(folder)), {}).source is not None


@lru_cache(maxsize=1)  # an engine and its codec ask in turn, and a tokenizer is slow to convert or to parse
def _completed(folder: Path, stored: _Files, declared: tuple[int, ...]) -> tuple[Mapping[str, bytes], tuple[int, ...]]:
    """Return the files including tokenizer.json, and all EOS ids."""
    files = dict(stored)
    if TOKENIZER_FILE not in files:
        with tempfile.TemporaryDirectory() as converted:
            resolver.convert("tokenizer", folder, Path(converted))
            files.update(_read(Path(converted)))
    if read_object(files, CONFIG_FILE).get(FROM_GGUF):  # the conversion has applied llama.cpp's rules
        return files, declared
    return files, tuple(with_ends_of_turn(declared, files))


def _read(folder: Path) -> _Files:
    found = sorted(path for pattern in _PATTERNS for path in folder.glob(pattern) if path.is_file())
    return tuple((path.relative_to(folder).as_posix(), path.read_bytes()) for path in found)
