"""Recognises the files of Ollama's own converter, and names llama.cpp's conversions of the same models."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from paceline.common.types.errors import InvalidRequest

_OLLAMA_KEY = re.compile(
    r"""
    tokenizer\.ggml\.(eos_token_ids|add_(padding|unknown|mask)_token)
    | (gemma3|gemma4|qwen35|qwen35moe|lfm2|mistral3)\.(vision|audio|mm)\..+
    | gemma3\.rope\.(global|local)\.freq_base
    | qwen35(moe)?\.(ssm\.v_head_reordered|rope\.mrope_interleaved)
    | gptoss\..+
    """,
    re.VERBOSE,
)
# By architecture, number of layers and hidden size.
_REPOSITORIES = {
    ("gemma3", 18, 640): "unsloth/gemma-3-270m-it-GGUF",
    ("gemma3", 26, 1152): "unsloth/gemma-3-1b-it-GGUF",
    ("gemma3", 34, 2560): "unsloth/gemma-3-4b-it-GGUF",
    ("gemma3", 48, 3840): "unsloth/gemma-3-12b-it-GGUF",
    ("gemma3", 62, 5376): "unsloth/gemma-3-27b-it-GGUF",
    ("gemma4", 35, 1536): "unsloth/gemma-4-E2B-it-GGUF",
    ("gemma4", 42, 2560): "unsloth/gemma-4-E4B-it-GGUF",
    ("gemma4", 30, 2816): "unsloth/gemma-4-26B-A4B-it-GGUF",
    ("gemma4", 60, 5376): "unsloth/gemma-4-31B-it-GGUF",
    ("gptoss", 24, 2880): "ggml-org/gpt-oss-20b-GGUF",
    ("gptoss", 36, 2880): "ggml-org/gpt-oss-120b-GGUF",
    ("lfm2", 16, 2048): "LiquidAI/LFM2.5-1.2B-Thinking-GGUF",
    ("mistral3", 26, 3072): "unsloth/Ministral-3-3B-Instruct-2512-GGUF",
    ("mistral3", 34, 4096): "unsloth/Ministral-3-8B-Instruct-2512-GGUF",
    ("qwen35", 24, 1024): "unsloth/Qwen3.5-0.8B-GGUF",
    ("qwen35", 24, 2048): "unsloth/Qwen3.5-2B-GGUF",
    ("qwen35", 32, 2560): "unsloth/Qwen3.5-4B-GGUF",
    ("qwen35", 32, 4096): "unsloth/Qwen3.5-9B-GGUF",
    ("qwen35", 64, 5120): "unsloth/Qwen3.5-27B-GGUF",
    ("qwen35moe", 40, 2048): "unsloth/Qwen3.5-35B-A3B-GGUF",
    ("qwen3next", 48, 2048): "unsloth/Qwen3-Next-80B-A3B-Instruct-GGUF",
}


def is_from_ollama(metadata: Mapping[str, Any]) -> bool:
    """Whether a file has a key that only Ollama's converter writes. Many files in Ollama's library are llama.cpp's."""
    return any(map(_OLLAMA_KEY.fullmatch, metadata))


def equivalent(metadata: Mapping[str, Any]) -> str:
    """Describe a replacement for a file from Ollama. Empty for other files, and for families that have none."""
    architecture = metadata.get("general.architecture")
    shape = (architecture, *(metadata.get(f"{architecture}.{key}") for key in ("block_count", "embedding_length")))
    family = {key: repository for key, repository in _REPOSITORIES.items() if key[0] == architecture}
    if not family or not is_from_ollama(metadata):
        return ""
    # Fine-tunes and later releases share a shape, so even a match is only an example.
    for key, repository in family.items():
        if key == shape:
            return f"a GGUF repository of the same model, such as {repository}"
    return f"a GGUF repository of the same model ({next(iter(family.values()))} has another of this family)"


@contextmanager
def naming_an_equivalent(metadata: Mapping[str, Any]) -> Iterator[None]:
    """Replace the remedy of a refusal if the file is from Ollama. ``metadata`` is as the file stores it."""
    try:
        yield
    except InvalidRequest as error:
        if replacement := equivalent(metadata):
            raise error.with_hint(f"this file is Ollama's own conversion, so pass {replacement}") from error
        raise
