"""Applies the added and special tokens from the files next to tokenizer.json, with the same ids as transformers."""

from collections.abc import Mapping
from typing import Any

from tokenizers import AddedToken, Tokenizer

from paceline.text.tokenizer_classes import default_special_tokens
from paceline.text.tokenizer_config import (
    ADDED_TOKENS_FILE,
    CONFIG_FILE,
    SPECIAL_TOKENS_FILE,
    malformed_file_error,
    read_object,
)

_STANDARD_NAMES = ("bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token")

Entries = Mapping[str, Any]


def add_configured_tokens(tokenizer: Tokenizer, files: Mapping[str, bytes]) -> dict[str, str]:
    """Add missing tokens to the tokenizer and update the flags of existing ones.

    Args:
        files: File contents by name. Every file is optional.

    Returns:
        The text of each special token by its template variable name, such as ``bos_token``.

    Raises:
        InvalidRequest: A file is malformed.
    """
    config = read_object(files, CONFIG_FILE)
    if config.get("added_tokens_decoder") is None:  # older models use two separate files
        legacy, added = read_object(files, SPECIAL_TOKENS_FILE), read_object(files, ADDED_TOKENS_FILE)
    else:
        legacy, added = {}, {}
    try:
        named = _named_special_tokens(config, legacy, tokenizer)
        special = {token.content: token for token in [*named.values(), *_unnamed_special_tokens(config, legacy)]}
        tokens = _tokens_with_ids(config, added, tokenizer, special)
        known = {token.content for token in [*tokens, *tokenizer.get_added_tokens_decoder().values()]}
        tokens += [token for text, token in special.items() if text not in known]
        names = {name: token.content for name, token in named.items()}
        for token in tokens:
            token.special = token.special or token.content in names.values()
    except (AttributeError, TypeError, ValueError) as error:
        raise malformed_file_error(CONFIG_FILE, "tokens", error) from error
    tokenizer.add_tokens(tokens)
    return names


def _named_special_tokens(config: Entries, legacy: Entries, tokenizer: Tokenizer) -> dict[str, AddedToken]:
    padding = {"pad_token": tokenizer.padding["pad_token"]} if tokenizer.padding else {}
    standard = {**padding, **default_special_tokens(config, tokenizer), **config, **legacy}
    others = {name: value for name, value in {**legacy, **config}.items() if name.endswith("_token")}
    named = {name: standard.get(name) for name in _STANDARD_NAMES} | {
        name: others[name] for name in others if name not in _STANDARD_NAMES
    }
    for entries in (config, legacy):
        for group in ("extra_special_tokens", "model_specific_special_tokens"):
            named |= entries[group] if isinstance(entries.get(group), dict) else {}
    # Skip entries that end in "_token" but are not tokens, such as add_bos_token.
    return {name: _token(value) for name, value in named.items() if isinstance(value, str | dict)}


def _unnamed_special_tokens(config: Entries, legacy: Entries) -> list[AddedToken]:
    groups = ("extra_special_tokens", "additional_special_tokens")
    found = [entries.get(group) for entries in (config, legacy) for group in groups]
    return [_token(entry) for group in found if isinstance(group, list) for entry in group]


def _tokens_with_ids(config: Entries, added: Entries, tokenizer: Tokenizer, special: Entries) -> list[AddedToken]:
    by_id = config.get("added_tokens_decoder")
    if by_id is None:
        by_id = {token_id: {"content": text, "special": text in special} for text, token_id in added.items()}
        by_id |= {token_id: token.__getstate__() for token_id, token in tokenizer.get_added_tokens_decoder().items()}
    return [_token(by_id[token_id]) for token_id in sorted(by_id, key=int)]


def _token(entry: str | Entries) -> AddedToken:
    if isinstance(entry, str):
        return AddedToken(entry, special=True)
    return AddedToken(**{name: value for name, value in entry.items() if name != "__type"})
