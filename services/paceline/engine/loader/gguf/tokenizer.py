"""Builds a model folder's tokenizer, chat templates and generation config from GGUF metadata.

python -m paceline.engine.loader.gguf.tokenizer SOURCE.gguf TARGET_FOLDER
"""

import json
import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors

from paceline.engine.loader import subprocesses
from paceline.engine.loader.checkpoint.model_files import FROM_GGUF, GENERATION
from paceline.engine.loader.gguf.files import gguf_shards
from paceline.engine.loader.gguf.header import Metadata, read_header
from paceline.engine.loader.gguf.ollama import translate
from paceline.engine.loader.gguf.settings import read_chat_templates, read_sampling
from paceline.engine.loader.gguf.vocabulary import SUPPRESS_TOKENS, TokenType, Vocabulary, read_vocabulary
from paceline.text.codec import TOKENIZER_FILE
from paceline.text.output_processor import BYTE_SYMBOLS
from paceline.text.tokenizer_config import CONFIG_FILE, DEFAULT_TEMPLATE, TEMPLATE_FILE, TEMPLATE_FOLDER, with_bos

_SPACE = "▁"
_MATCHED_WHOLE = {TokenType.CONTROL, TokenType.UNKNOWN, TokenType.USER_DEFINED}
_TEMPLATE_NAMES = {"bos": "bos_token", "eos": "eos_token", "unknown": "unk_token", "padding": "pad_token"}
_NEVER_STRIP = {"<unk>", "<s>", "<|endoftext|>"}


def write_gguf_tokenizer(source: Path, folder: Path) -> None:
    header = translate(read_header(gguf_shards(source)))
    for name, content in gguf_tokenizer_files(header.metadata).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


def gguf_tokenizer_files(metadata: Metadata) -> dict[str, bytes]:
    """Return the files by name. Raises InvalidRequest or Unsupported, naming the setting at fault."""
    vocabulary = read_vocabulary(metadata)
    named = {
        _TEMPLATE_NAMES[role]: vocabulary.tokens[index]
        for role, index in vocabulary.roles.items()
        if role in _TEMPLATE_NAMES and vocabulary.types[index] in _MATCHED_WHOLE  # a named token becomes special
    }
    config = {"tokenizer_class": "PreTrainedTokenizerFast", FROM_GGUF: True, **named}
    tokenizer = _build(vocabulary)
    generation: dict[str, object] = {"eos_token_id": vocabulary.end_ids, **read_sampling(metadata)}
    if SUPPRESS_TOKENS in metadata:
        generation["suppress_tokens"] = metadata[SUPPRESS_TOKENS]
    files = {
        TOKENIZER_FILE: tokenizer.to_str(),
        CONFIG_FILE: json.dumps(config),
        GENERATION: json.dumps(generation),
    }
    for name, template in read_chat_templates(metadata).items():
        file = TEMPLATE_FILE if name == DEFAULT_TEMPLATE else f"{TEMPLATE_FOLDER}{name}.jinja"
        files[file] = with_bos(template, named.get("bos_token", "")) if vocabulary.add_bos else template
    return {name: content.encode() for name, content in files.items()}


def _build(vocabulary: Vocabulary) -> Tokenizer:
    added = _added_tokens(vocabulary)
    ids = {added[index].content if index in added else text: index for index, text in enumerate(vocabulary.tokens)}
    unknown = None if vocabulary.byte_level else vocabulary.roles.get("unknown")
    # A SentencePiece vocabulary stores scores instead of merges.
    merges = _merges_by_score(vocabulary, ids) if vocabulary.merges is None else _stored_merges(vocabulary.merges, ids)
    model = models.BPE(
        ids,
        merges,
        unk_token=None if unknown is None else vocabulary.tokens[unknown],
        byte_fallback=not vocabulary.byte_level,
        ignore_merges=vocabulary.pre_tokenizer.ignore_merges,
    )
    tokenizer = Tokenizer(model)
    splits: list[pre_tokenizers.PreTokenizer] = [
        pre_tokenizers.Split(Regex(pattern), "isolated") for pattern in vocabulary.pre_tokenizer.patterns
    ]
    if vocabulary.byte_level:
        splits.append(pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False))
        tokenizer.decoder = _byte_level_decoder(token.content for token in added.values() if not token.special)
    else:
        # Unlike the Metaspace pre-tokenizer, this also prefixes a text that already begins with a space.
        prefix = [normalizers.Prepend(_SPACE)] if vocabulary.add_space_prefix else []
        tokenizer.normalizer = normalizers.Sequence([*prefix, normalizers.Replace(" ", _SPACE)])
        steps = [decoders.Replace(_SPACE, " "), decoders.ByteFallback(), decoders.Fuse()]
        if vocabulary.add_space_prefix:
            steps.append(decoders.Strip(" ", left=1))
        tokenizer.decoder = decoders.Sequence(steps)
    if splits:
        tokenizer.pre_tokenizer = pre_tokenizers.Sequence(splits)
    tokenizer.add_tokens(list(added.values()))
    tokenizer.post_processor = _bos_and_eos(vocabulary)
    return tokenizer


def _added_tokens(vocabulary: Vocabulary) -> dict[int, AddedToken]:
    added = {}
    texts = set(vocabulary.tokens)
    can_respell = not vocabulary.byte_level and not vocabulary.add_space_prefix
    for index, (text, kind) in enumerate(zip(vocabulary.tokens, vocabulary.types, strict=True)):
        if kind not in _MATCHED_WHOLE:
            continue
        # Gemma's runs of spaces get their original spelling back, so that its safetensors models can draft for it.
        respell = can_respell and not text.strip(" ") and _SPACE * len(text) not in texts
        added[index] = AddedToken(
            _SPACE * len(text) if respell else text,
            normalized=respell,
            special=kind != TokenType.USER_DEFINED,
            rstrip=vocabulary.strips_after_markers and text not in _NEVER_STRIP,
        )
    return added


def _stored_merges(merges: Iterable[str], ids: Mapping[str, int]) -> list[tuple[str, str]]:
    pairs = []
    for merge in dict.fromkeys(merges):  # a repeated merge keeps its first rank
        cut = merge.find(" ", 1)  # the left part may itself be a space
        if cut < 0:
            continue
        left = merge[:cut]
        right = merge[cut + 1 :]
        if left in ids and right in ids and left + right in ids:
            pairs.append((left, right))
    return pairs


def _merges_by_score(vocabulary: Vocabulary, ids: Mapping[str, int]) -> list[tuple[str, str]]:
    """SentencePiece joins the two neighbours that make the token with the best score, the leftmost among equals.

    Merges cannot share a rank. Ties arise in runs of one character, where the leftmost pair has the longest left part.
    """
    ranked = sorted(
        (-vocabulary.scores[index], -cut, index, text[:cut], text[cut:])
        for text, index in ids.items()
        for cut in range(1, len(text))
        if text[:cut] in ids and text[cut:] in ids
    )
    return [(left, right) for _, _, _, left, right in ranked]


def _byte_level_decoder(user_defined: Iterable[str]) -> decoders.Decoder:
    """User-defined tokens are plain text, but a letter such as é would be decoded as the byte that it stands for."""
    symbols = {byte: symbol for symbol, byte in BYTE_SYMBOLS.items()}
    steps = []
    for text in user_defined:
        looks_like_bytes = not text.isascii() and BYTE_SYMBOLS.keys() >= set(text)
        if len(text) > 1 and looks_like_bytes:
            whole_token = Regex(rf"\A{re.escape(text)}\z")
            spelling = "".join(symbols[byte] for byte in text.encode())
            steps.append(decoders.Replace(whole_token, spelling))
    return decoders.Sequence([*steps, decoders.ByteLevel()]) if steps else decoders.ByteLevel()


def _bos_and_eos(vocabulary: Vocabulary) -> processors.TemplateProcessing:
    before = ["bos"] if vocabulary.add_bos else []
    after = ["eos"] if vocabulary.add_eos else []
    ids = {role: vocabulary.roles[role] for role in before + after}
    special = [{"id": role, "ids": [index], "tokens": [vocabulary.tokens[index]]} for role, index in ids.items()]
    return processors.TemplateProcessing(single=[*before, "$A", *after], special_tokens=special)


if __name__ == "__main__":
    sys.exit(subprocesses.exit_code(lambda: write_gguf_tokenizer(*map(Path, sys.argv[1:]))))
