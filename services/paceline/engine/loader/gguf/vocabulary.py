"""Validates a GGUF file's vocabulary, and applies llama.cpp's rules for what the file leaves unsaid."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.gguf.header import Metadata
from paceline.engine.loader.gguf.pre_tokenizers import PRE_TOKENIZERS, PreTokenizer
from paceline.engine.loader.gguf.settings import TOKENIZER, USE_SAFETENSORS, Settings


class TokenType(IntEnum):
    NORMAL = 1
    UNKNOWN = 2
    CONTROL = 3
    USER_DEFINED = 4
    UNUSED = 5
    BYTE = 6


_BYTE_LEVEL, _SENTENCEPIECE, _GEMMA4 = "gpt2", "llama", "gemma4"  # values of tokenizer.ggml.model
# With those kinds of vocabulary, llama.cpp neither tokenizes nor generates differently for these settings.
_IGNORED = {"token_type_count", "clean_spaces", "normalizer.nfc", "pre", "scores", "merges"}
_IGNORED.add("suppress_tokens")  # it affects only sampling
SUPPRESS_TOKENS = f"{TOKENIZER}suppress_tokens"
_MUST_BE_OFF = ("add_sep_token", "remove_extra_whitespaces", "normalizer.lowercase", "normalizer.strip_accents")
# Ollama's converter writes such a flag for every special token. The misspelling is GGUF's.
_NEVER_ADDED = tuple(f"add_{role}_token" for role in ("padding", "unknown", "mask", "cls", "seperator"))
_SENTENCEPIECE_IDS = {"unknown": 0, "bos": 1, "eos": 2}
_FORMER_ROLES = {"prefix": "fim_pre", "suffix": "fim_suf", "middle": "fim_mid"}
_DEEPSEEK = "<\uff5c{}\uff5c>".format
# If the file names no token for one of these roles, it is found by its text.
# These are the texts that llama.cpp recognises, so that a file tokenizes as it does there.
# They must not follow the prompt formats in text/infill.py, which cover other models.
_ROLE_TEXTS = {
    "fim_pre": ("<|fim_prefix|>", "<fim_prefix>", "<fim-prefix>", "<|code_prefix|>", "<|prefix|>", "<PRE>", "▁<PRE>",
                _DEEPSEEK("fim▁begin")),
    "fim_suf": ("<|fim_suffix|>", "<fim_suffix>", "<fim-suffix>", "<|code_suffix|>", "<|suffix|>", "<SUF>", "▁<SUF>",
                _DEEPSEEK("fim▁hole")),
    "fim_mid": ("<|fim_middle|>", "<fim_middle>", "<fim-middle>", "<|code_middle|>", "<|middle|>", "<MID>", "▁<MID>",
                _DEEPSEEK("fim▁end")),
    "fim_pad": ("<|fim_pad|>", "<fim_pad>", "<fim-pad>", "<PAD>", "[PAD]"),
    "fim_rep": ("<|repo_name|>", "<|fim_repo|>", "<fim-repo>", "<reponame>", "<REPO>"),
    "fim_sep": ("<|file_sep|>", "<|plamo:file_separator|>"),
}  # fmt: skip
_END_ROLES = ("eos", "eot", "eom", "fim_pad", "fim_rep", "fim_sep")
_END_TEXTS = {
    "</s>", "<eos>", "[EOS]", "<|endoftext|>", "<|end_of_text|>", _DEEPSEEK("end▁of▁sentence"),
    "<|im_end|>", "<|ifm|im_end|>", "<|end|>", "<|eot|>", "<|eot_id|>", "<|eom_id|>", "<EOT>", "_<EOT>", "[EOT]",
    "<end_of_turn>", "<end_of_utterance>", "<turn|>", "[e~[",
    "<|return|>", "<|flush|>", "<|call|>", "<|calls|>", "<|tool_response>",
}  # fmt: skip
_HARMONY_TEXTS = {"<|start|>", "<|channel|>", "<|constrain|>", "<|message|>"}
_MARKER = re.compile(r"<.+>|\[.+\]")


@dataclass(frozen=True, slots=True)
class Vocabulary:
    tokens: Sequence[str]
    types: Sequence[int]
    merges: Sequence[str] | None  # None for SentencePiece, which merges by score
    scores: Sequence[float]
    byte_level: bool
    pre_tokenizer: PreTokenizer
    roles: Mapping[str, int]  # token ids by GGUF's names, such as bos
    end_ids: Sequence[int]  # the tokens that end generation
    add_bos: bool
    add_eos: bool
    add_space_prefix: bool  # at the start, and after each control or user-defined token
    strips_after_markers: bool  # Phi-3's markers absorb the whitespace that follows them


def read_vocabulary(metadata: Metadata) -> Vocabulary:
    """Raises InvalidRequest or Unsupported, naming the setting, if the vocabulary cannot be reproduced."""
    settings, architecture = Settings(metadata, TOKENIZER, _IGNORED), str(metadata.get("general.architecture"))
    kind, is_gemma = settings.get("model"), architecture.startswith("gemma")
    pre_tokenizer = _pre_tokenizer(kind, settings.get("pre"), architecture)
    tokens = [text or f"[EMPTY_{index}]" for index, text in enumerate(_array(settings, "tokens", str))]
    ids = {text: index for index, text in enumerate(tokens)}
    if len(ids) < len(tokens):
        repeated = next(text for index, text in enumerate(tokens) if ids[text] != index)
        raise InvalidRequest(f"{TOKENIZER}tokens", expected="each token once", got=repeated)
    by_score = kind == _SENTENCEPIECE
    types = _per_token(settings, "token_type", len(tokens), TokenType.NORMAL)
    roles = _declared_roles(settings, len(tokens), _SENTENCEPIECE_IDS if by_score else {})
    detected = _detected_roles(ids, roles)
    roles |= detected
    not_ends = _false_ends(ids, is_gemma=is_gemma)
    ends = {ids[text] for text in _END_TEXTS & ids.keys()} - not_ends.keys()
    if kind == _BYTE_LEVEL and "</s>" in ids and "eos" in roles and types[ids["</s>"]] == TokenType.NORMAL:
        ends.discard(ids["</s>"])  # an HTML tag in Qwen2.5 and Qwen3
    declared_ends = {roles[role] for role in _END_ROLES if role in roles} | _listed_ends(settings, len(tokens))
    # Converters often mislabel these. A BOS or EOS id may also be a placeholder that points at ordinary text.
    framing = [roles[role] for role in ("bos", "eos") if role in roles and _MARKER.fullmatch(tokens[roles[role]])]
    corrected = dict.fromkeys([*ends, *detected.values(), *framing], TokenType.CONTROL)
    corrected |= {ids[text]: TokenType.USER_DEFINED for text in _HARMONY_TEXTS & ids.keys()} | not_ends
    if by_score:
        settings.get("metaspace.prepend_scheme")  # llama.cpp follows add_space_prefix alone
    else:
        settings.expect("metaspace.prepend_scheme", "never")
        settings.expect("add_space_prefix", value=False)
    vocabulary = Vocabulary(
        tokens=tokens,
        types=[corrected.get(index, stored) for index, stored in enumerate(types)],
        merges=None if by_score else _array(settings, "merges", str),
        scores=_per_token(settings, "scores", len(tokens), 0) if by_score else (),
        byte_level=kind == _BYTE_LEVEL,
        pre_tokenizer=pre_tokenizer,
        roles=roles,
        end_ids=sorted((ends | declared_ends) - not_ends.keys()),
        add_bos=(settings.flag("add_bos_token", default=pre_tokenizer.add_bos) or kind == _GEMMA4) and "bos" in roles,
        add_eos=settings.flag("add_eos_token", default=False) and "eos" in roles,
        add_space_prefix=settings.flag("add_space_prefix", default=by_score and not is_gemma),
        strips_after_markers=bool(re.search("phi-?3", str(metadata.get("general.name")).lower())),
    )
    for name in _MUST_BE_OFF + _NEVER_ADDED:
        settings.expect(name, value=False)
    settings.finish()
    return vocabulary


def _pre_tokenizer(kind: object, name: object, architecture: str) -> PreTokenizer:
    if kind == _SENTENCEPIECE:
        return PreTokenizer(add_bos=True)
    if kind == _GEMMA4:
        return PreTokenizer((r"\n+",))
    if kind != _BYTE_LEVEL:
        raise InvalidRequest(f"{TOKENIZER}model", expected="gpt2, llama or gemma4", got=kind, hint=USE_SAFETENSORS)
    if name is None and architecture == "gpt2":
        name = "gpt-2"
    if not isinstance(name, str) or name not in PRE_TOKENIZERS:
        hint = USE_SAFETENSORS if name else "convert the model again with a current llama.cpp"
        raise InvalidRequest(f"{TOKENIZER}pre", expected="a supported pre-tokenizer", got=name, hint=hint)
    if (architecture, name) == ("smollm3", "smaug-bpe"):  # the converter's name misses this part of its tokenizer
        return replace(PRE_TOKENIZERS[name], ignore_merges=True)
    return PRE_TOKENIZERS[name]


def _array(settings: Settings, name: str, *item_types: type) -> list[Any]:
    values = settings.get(name)
    if not isinstance(values, list) or (values and not isinstance(values[0], item_types)):  # all items have one type
        expected = f"an array of {'strings' if str in item_types else 'numbers'}"
        raise InvalidRequest(TOKENIZER + name, expected=expected, got=values)
    return values


def _per_token(settings: Settings, name: str, count: int, default: int) -> list[Any]:
    values = [default] * count if settings.get(name) is None else _array(settings, name, int, float)
    if len(values) < count:
        raise InvalidRequest(TOKENIZER + name, expected=f"a value for each of {count} tokens", got=len(values))
    return values[:count]


def _declared_roles(settings: Settings, count: int, defaults: Mapping[str, int]) -> dict[str, int]:
    roles = {role: index for role, index in defaults.items() if index < count}
    for name in settings.names():
        if (role := name.removesuffix("_token_id")) != name:
            index = settings.get(name)
            if type(index) is not int or not 0 <= index < count:
                raise InvalidRequest(TOKENIZER + name, expected=f"one of {count} tokens", got=index)
            roles[_FORMER_ROLES.get(role, role)] = index
    return roles


def _listed_ends(settings: Settings, count: int) -> set[int]:
    """Ollama's converter copies them from generation_config.json."""
    ends = [] if settings.get("eos_token_ids") is None else _array(settings, "eos_token_ids", int)
    if not all(type(index) is int and 0 <= index < count for index in ends):
        raise InvalidRequest(f"{TOKENIZER}eos_token_ids", expected=f"ids among {count} tokens", got=ends)
    return set(ends)


def _detected_roles(ids: Mapping[str, int], declared: Mapping[str, int]) -> dict[str, int]:
    found = {role: [ids[text] for text in texts if text in ids] for role, texts in _ROLE_TEXTS.items()}
    return {role: matches[0] for role, matches in found.items() if matches and role not in declared}


def _false_ends(ids: Mapping[str, int], *, is_gemma: bool) -> dict[int, TokenType]:
    """Return the types of the tokens that end generation in other vocabularies, but not in this one."""
    found = {}
    if ids.keys() & {"<|call|>", "<|calls|>"} and ids.keys() & {"<|return|>", "<|flush|>"}:
        found["<|end|>"] = TokenType.USER_DEFINED  # separates the messages of one turn
    if "<|tool_response>" in ids:
        found["</s>"] = TokenType.NORMAL  # an HTML tag in Gemma 4
    elif is_gemma and "<eos>" in ids:
        found["</s>"] = TokenType.USER_DEFINED  # and in earlier Gemma models, whose answer llama.cpp ends there
    return {ids[text]: kind for text, kind in found.items() if text in ids}
