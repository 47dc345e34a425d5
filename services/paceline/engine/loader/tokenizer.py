"""Collects a model's tokenizer files, which verifiers send to other services so that all tokenize alike."""

import json
import os
import tempfile
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.model_files import FROM_GGUF, GENERATION, read_eos_token_ids
from paceline.engine.loader.defaults import ollama_prompts
from paceline.engine.loader.defaults.sampling_sources import sampling_sources
from paceline.engine.loader.defaults.template_files import load_template
from paceline.engine.loader.overrides import Overrides
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.text.chat import ChatTemplate
from paceline.text.codec import TOKENIZER_FILE, TextCodec
from paceline.text.end_of_turn import with_ends_of_turn
from paceline.text.generation_config import OPERATOR, merge_sources
from paceline.text.tokenizer_config import (
    ADDED_TOKENS_FILE,
    CONFIG_FILE,
    PROCESSOR_TEMPLATE_FILE,
    SPECIAL_TOKENS_FILE,
    TEMPLATE_FILE,
    TEMPLATE_FOLDER,
    read_object,
    with_bos,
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
_Files = tuple[tuple[str, bytes], ...]  # names and contents


def served_files(model: LocalModel, warn: Progress = lambda line: None) -> dict[str, bytes]:
    """Return the files that ``TextCodec`` reads, by name, with the template, EOS ids and sampling defaults in effect.

    A tokenizer without tokenizer.json is converted with transformers. Raises InvalidRequest if that fails, or if the
    generation config or the user's template is invalid.
    """
    folder = model.folder
    files, eos = _completed(folder, _read(folder), tuple(read_eos_token_ids(folder)), _user_template(model))
    if model.ollama_manifest is not None:
        files = ollama_prompts.with_prompts(files, model.ollama_manifest, warn)
        if has_chat_template(model) and not _user_template(model):  # `serve` explains a missing template itself
            ollama_prompts.check_template(model.ollama_manifest, warn)
    sources = {OPERATOR: model.overrides.sampling, **sampling_sources(model, warn)}
    generation = {"eos_token_id": eos} | merge_sources(sources)
    return {**files, GENERATION: json.dumps(generation).encode()}


def tokenizer_files(folder: Path) -> dict[str, bytes]:
    """Like ``served_files``, but with only what is in a folder."""
    return served_files(LocalModel(folder, folder.name, overrides=Overrides(sampling_source="file")))


def with_overrides(files: Mapping[str, bytes], overrides: Overrides) -> dict[str, bytes]:
    """Apply the operator's settings to a fake model, which has no folder and no defaults."""
    generation = read_object(files, GENERATION) | merge_sources({OPERATOR: overrides.sampling})
    return _with_template(files, overrides.chat_template) | {GENERATION: json.dumps(generation).encode()}


def end_token_ids(model: LocalModel) -> list[int]:
    """Return the ids that end generation, as in ``served_files``. The model need not have a tokenizer."""
    declared = read_eos_token_ids(model.folder)
    if not (stored := _read(model.folder)):
        return declared
    _, eos = _completed(model.folder, stored, tuple(declared), _user_template(model))
    return list(eos)


def has_chat_template(model: LocalModel) -> bool:
    """Whether a model has a usable chat template, which tells a chat model from a base model."""
    if model.overrides.chat_template or template_beside(model):
        return True
    return ChatTemplate(dict(_read(model.folder)), {}).source is not None


def template_beside(model: LocalModel) -> Path | None:
    """Return the template in the folder of a GGUF file. As in a model's folder, it replaces the embedded one."""
    if model.gguf is None or model.overrides.chat_template:
        return None
    path = model.gguf.with_name(TEMPLATE_FILE)
    return path if os.path.isfile(path) else None


def _user_template(model: LocalModel) -> str:
    path = template_beside(model)
    return load_template(str(path), "model") if path else model.overrides.chat_template


@lru_cache(maxsize=1)  # an engine and its codec ask in turn, and a tokenizer is slow to convert or to parse
def _completed(
    folder: Path, stored: _Files, declared: tuple[int, ...], template: str
) -> tuple[Mapping[str, bytes], tuple[int, ...]]:
    """Return the files including tokenizer.json and any user's template, and all EOS ids."""
    files = dict(stored)
    if TOKENIZER_FILE not in files:
        with tempfile.TemporaryDirectory() as converted:
            resolver.convert("tokenizer", folder, Path(converted))
            files.update(_read(Path(converted)))
    if read_object(files, CONFIG_FILE).get(FROM_GGUF):
        if not template:  # the conversion has applied llama.cpp's rules
            return files, declared
        codec = TextCodec(_with_template(files, template))
        if codec.added_around[0]:
            template = with_bos(template, codec.special_tokens.get("bos_token", ""))
    files = _with_template(files, template)
    return files, tuple(with_ends_of_turn(declared, files))


def _with_template(files: Mapping[str, bytes], template: str) -> dict[str, bytes]:
    """Replace all of a model's templates, including one for tools, unless ``template`` is empty."""
    if not template:
        return dict(files)
    kept = {name: content for name, content in files.items() if not name.startswith(TEMPLATE_FOLDER)}
    return kept | {TEMPLATE_FILE: template.encode()}


def _read(folder: Path) -> _Files:
    found = sorted(path for pattern in _PATTERNS for path in folder.glob(pattern) if path.is_file())
    return tuple((path.relative_to(folder).as_posix(), path.read_bytes()) for path in found)
