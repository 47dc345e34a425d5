"""A tokenizer as a mapping between tokens and bytes, valid at any point of a text."""

import json
import re
from codecs import utf_8_decode
from collections.abc import Collection, Iterable, Iterator, Mapping
from copy import copy
from typing import Any

import numpy as np
from tokenizers import Tokenizer

from paceline.common.runtime.threads.failure_isolation import panics_as_errors
from paceline.text.chat import ChatTemplate
from paceline.text.codec import load_tokenizer, token_table
from paceline.text.generation_config import GENERATION_FILE
from paceline.text.output_processor import TokenBytes
from paceline.text.tokenizer_config import read_object

_INVALID_BYTES = re.compile("([\udc80-\udcff]+)")  # as the error handler "surrogateescape" decodes them
MAX_PARTIAL_BYTES = 3  # of a character


class Spelling:
    """One model's tokens as bytes. A special token is spelled by its name.

    Args:
        files: the tokenizer's files, as for ``TextCodec``. Raises InvalidRequest if one is malformed.
    """

    def __init__(self, files: Mapping[str, bytes]) -> None:
        tokenizer, named = load_tokenizer(files)
        token_bytes = TokenBytes(tokenizer)
        self.pieces = token_bytes.all_within_text(token_table(files))
        # SentencePiece lists its byte tokens first, so an ordinary token with the same bytes wins.
        self.ids = {piece: token for token, piece in enumerate(self.pieces) if piece}
        self._joined_bytes = _adjacent_bytes(self.ids)
        self.special = frozenset(token_bytes.special)
        self.eos: tuple[int, ...] = tuple(read_object(files, GENERATION_FILE).get("eos_token_id", ()))
        self.bos = [
            token
            for token in tokenizer.encode("").ids[:1]
            if token_bytes.special.get(token, "") == named.get("bos_token")
        ]
        self.template = ChatTemplate(files, named)
        self._tokenizer = _for_parts_of_texts(tokenizer)

    def piece(self, token: int) -> bytes:
        """Return a token's bytes. There are none for an id that only pads the model's embedding."""
        return self.pieces[token] if token < len(self.pieces) else b""

    def spell(self, tokens: Iterable[int]) -> bytes:
        return b"".join(map(self.piece, tokens))

    def always_splits(self, before: bytes, after: bytes) -> bool:
        """Whether two adjacent texts can be tokenized separately, because no token could span them."""
        if not before or not after or before[-1:].isspace() or starts_inside_character(after):
            return False
        return (before[-1], after[0]) not in self._joined_bytes

    def encode(self, data: bytes) -> list[int]:
        """Tokenize a part of a text, which may start or end inside a character.

        The tokens spell something else if the tokenizer normalises the text or lacks a character.
        """
        tokens: list[int] = []
        for index, part in enumerate(_INVALID_BYTES.split(data.decode(errors="surrogateescape"))):
            if index % 2:
                tokens += self._encode_partial(part.encode(errors="surrogateescape"))
            elif part:
                with panics_as_errors():
                    tokens += self._tokenizer.encode(part, add_special_tokens=False).ids
        return tokens

    def encode_prefix(self, data: bytes) -> list[int]:
        """Like ``encode``, for text that goes on. Many tokenizers merge line breaks only at the very end of a text."""
        if data in self.ids and not (data.isspace() and b"\n" in data and len(data) > 1):
            return [self.ids[data]]
        if data.endswith(b"\n") and (tokens := self.encode(data + b"a")) and self.pieces[tokens[-1]] == b"a":
            return tokens[:-1]
        return self.encode(data)

    def encode_exactly(self, data: bytes) -> list[int]:
        """Like ``encode_prefix``, but stop before the first token that departs from ``data``."""
        tokens, offset = self.encode_prefix(data), 0
        for index, token in enumerate(tokens):
            if not self.pieces[token] or not data.startswith(self.pieces[token], offset):
                return tokens[:index]
            offset += len(self.pieces[token])
        return tokens

    def _encode_partial(self, data: bytes) -> Iterator[int]:
        """Tokenizers take only whole characters, so other bytes go by the longest match."""
        start = 0
        while start < len(data):
            ends = range(start + MAX_PARTIAL_BYTES, start, -1)
            piece = next((data[start:end] for end in ends if data[start:end] in self.ids), b"")
            if piece:
                yield self.ids[piece]
            start += len(piece) or 1


def starts_inside_character(data: bytes) -> bool:
    return b"\x80" <= data[:1] < b"\xc0"


def split_partial_character(data: bytes) -> tuple[bytes, bytes]:
    """Split off the bytes of an unfinished last character."""
    end = utf_8_decode(data, "ignore")[1]
    return data[:end], data[end:]


def _adjacent_bytes(pieces: Collection[bytes]) -> frozenset[tuple[int, int]]:
    """Return the pairs of bytes that follow each other within one of these non-empty pieces."""
    joined = np.frombuffer(b"".join(pieces), np.uint8).astype(np.int32)
    last_bytes = np.cumsum(list(map(len, pieces)), dtype=np.int64)[:-1] - 1
    pairs = np.delete(256 * joined[:-1] + joined[1:], last_bytes)
    return frozenset(divmod(pair, 256) for pair in np.flatnonzero(np.bincount(pairs)).tolist())


def _for_parts_of_texts(original: Tokenizer) -> Tokenizer:
    """Return a tokenizer that shares the original's vocabulary, and treats no text as the start of a document."""
    tokenizer = Tokenizer(original.model)
    stages = {
        name: copy(stage) for name in ("normalizer", "pre_tokenizer") if (stage := getattr(original, name)) is not None
    }
    for name, stage in stages.items():
        setattr(tokenizer, name, stage)
    tokenizer.add_tokens([token for _, token in sorted(original.get_added_tokens_decoder().items())])
    for name, stage in stages.items():
        stage.__setstate__(json.dumps(json.loads(stage.__getstate__(), object_hook=_within_text)).encode())
        setattr(tokenizer, name, stage)
    return tokenizer


def _within_text(stage: dict[str, Any]) -> dict[str, Any]:
    """Turn off what a stage of a tokenizer does to the ends of a text, such as SentencePiece's leading space."""
    if stage.get("type") in ("Prepend", "Strip"):
        return {"type": "Strip", "strip_left": False, "strip_right": False}
    settings = {"prepend_scheme": "never", "add_prefix_space": False}
    return {key: settings.get(key, value) for key, value in stage.items()}
