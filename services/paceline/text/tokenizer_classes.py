"""Settings that transformers takes from a tokenizer's Python class, and that tokenizer.json therefore may lack."""

import json
from collections.abc import Mapping
from typing import Any

from tokenizers import Tokenizer, decoders, normalizers, pre_tokenizers

_END_OF_TEXT = "<|endoftext|>"
_GPT2_TOKENS = {"bos_token": _END_OF_TEXT, "eos_token": _END_OF_TEXT, "unk_token": _END_OF_TEXT}
_DEFAULT_TOKENS: Mapping[str, Mapping[str, str]] = {
    "GPT2": _GPT2_TOKENS,
    "GPTNeoX": {**_GPT2_TOKENS, "pad_token": "<|padding|>"},
    "Qwen2": {"eos_token": _END_OF_TEXT, "unk_token": _END_OF_TEXT, "pad_token": _END_OF_TEXT},
    "Llama": {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"},
    "Gemma": {name + "_token": f"<{name}>" for name in ("bos", "eos", "unk", "pad", "mask")},
}


def default_special_tokens(config: Mapping[str, Any], tokenizer: Tokenizer) -> dict[str, str]:
    """Return the class's special tokens by name. Those outside the vocabulary are omitted: no model has their ids."""
    defaults = _DEFAULT_TOKENS.get(_family(config), {})
    return {name: token for name, token in defaults.items() if tokenizer.token_to_id(token) is not None}


def apply_prefix_space(config: Mapping[str, Any], tokenizer: Tokenizer) -> None:
    """Apply ``add_prefix_space``, which overrides tokenizer.json."""
    wanted, family = config.get("add_prefix_space"), _family(config)
    if not isinstance(wanted, bool):
        return
    if family == "Llama" and getattr(tokenizer.model, "byte_fallback", False):  # byte-level models also name this class
        scheme = ("always" if config.get("legacy") else "first") if wanted else "never"
        tokenizer.normalizer = normalizers.Sequence([])
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme, split=False)
        steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
        tokenizer.decoder = decoders.Sequence([*steps, decoders.Strip(" ", left=1)] if wanted else steps)
    elif family in {"GPT2", "GPTNeoX", "Qwen2"} and _adds_prefix_space(tokenizer) is (not wanted):
        if family == "Qwen2" and isinstance(tokenizer.pre_tokenizer, pre_tokenizers.Sequence):
            last_step = pre_tokenizers.ByteLevel(add_prefix_space=wanted, use_regex=False)
            tokenizer.pre_tokenizer = pre_tokenizers.Sequence([tokenizer.pre_tokenizer[0], last_step])
        else:
            tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=wanted)


def _family(config: Mapping[str, Any]) -> str:
    return str(config.get("tokenizer_class")).removesuffix("Fast").removesuffix("Tokenizer")


def _adds_prefix_space(tokenizer: Tokenizer) -> bool | None:
    """Return the setting of the byte-level pre-tokenizer, or None if there is none."""
    state = {} if tokenizer.pre_tokenizer is None else json.loads(tokenizer.pre_tokenizer.__getstate__())
    steps = state.get("pretokenizers", [state])
    return next((bool(step["add_prefix_space"]) for step in steps if step.get("type") == "ByteLevel"), None)
