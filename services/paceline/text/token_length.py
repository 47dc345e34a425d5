"""Bounds the characters per token, so that oversized prompts can be rejected without tokenizing them."""

import json
from typing import Any

from tokenizers import Tokenizer
from tokenizers.pre_tokenizers import ByteLevel

_MAX_COMPOSED = 4  # maximum characters that NFC composes into one
_SHRINK_FACTORS = {
    "Prepend": 1,
    "ByteLevel": 1,
    "Lowercase": 1,
    "NFD": 1,
    "NFKD": 1,
    "NFC": _MAX_COMPOSED,
    "NFKC": _MAX_COMPOSED,
}
_SPLITTING = {"ByteLevel", "Metaspace", "Digits", "Punctuation", "Split"}


def characters_per_token(tokenizer: Tokenizer) -> int | None:
    """Return an upper bound on the characters one token covers, or None if there is no known bound.

    The bound is the length of the longest token, scaled by how much normalisation can shrink the text.
    """
    added = tokenizer.get_added_tokens_decoder().values()
    if any(token.lstrip or token.rstrip for token in added):  # absorbs any amount of adjacent whitespace
        return None
    if not _covers_all_characters(tokenizer):
        return None
    max_chars = max(map(len, tokenizer.get_vocab(with_added_tokens=True)))
    for step in _steps(tokenizer.normalizer, "normalizers"):
        factor = _SHRINK_FACTORS.get(step["type"]) or _replace_factor(step)
        if factor is None:
            return None
        max_chars *= factor
    for step in _steps(tokenizer.pre_tokenizer, "pretokenizers"):
        if step["type"] not in _SPLITTING or step.get("behavior") == "Removed":
            return None
    return max_chars


def _covers_all_characters(tokenizer: Tokenizer) -> bool:
    """Return whether every character is encoded, so that unknown runs are neither fused nor dropped."""
    model = tokenizer.model
    if type(model).__name__ != "BPE":
        return False
    if model.byte_fallback:
        return all(model.token_to_id(f"<0x{byte:02X}>") is not None for byte in range(256))
    steps = [*_steps(tokenizer.normalizer, "normalizers"), *_steps(tokenizer.pre_tokenizer, "pretokenizers")]
    if any(step["type"] == "ByteLevel" for step in steps):
        return all(model.token_to_id(symbol) is not None for symbol in ByteLevel.alphabet())
    return model.unk_token is not None and not model.fuse_unk


def _replace_factor(step: dict[str, Any]) -> int | None:
    """Return the maximum shrink factor of a literal Replace normaliser, or None for any other step."""
    old, new = step.get("pattern", {}).get("String", ""), step.get("content", "")
    return -(-len(old) // len(new)) if old and new else None


def _steps(part: Any, sequence_key: str) -> list[dict[str, Any]]:
    return [] if part is None else _flatten(json.loads(part.__getstate__()), sequence_key)


def _flatten(step: dict[str, Any], sequence_key: str) -> list[dict[str, Any]]:
    if sequence_key not in step:
        return [step]
    return [inner for child in step[sequence_key] for inner in _flatten(child, sequence_key)]
