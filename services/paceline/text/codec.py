"""Tokens ↔ text of one model: its tokenizer and its chat template. No torch, no transformers.

A target ships its tokenizer's files over the wire, so the same bytes make the same codec in every process.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from tokenizers import Tokenizer

from paceline.nouns.errors import InvalidRequest
from paceline.nouns.requests import Toolbox
from paceline.nouns.vocabulary import VocabularyDigest
from paceline.runtime.apart import panics_as_errors
from paceline.text.added_tokens import complete
from paceline.text.answer import Detokenizer, Spelling
from paceline.text.chat import NO_KWARGS, ChatTemplate, Message
from paceline.text.generation_config import GENERATION_FILE, recommended
from paceline.text.token_length import characters_per_token
from paceline.text.tokenizer_config import broken, read_object

TOKENIZER_FILE = "tokenizer.json"


class TextCodec:
    """One model's tokenizer and chat template.

    Args:
        files: file name -> content; ``tokenizer.json`` is required, the chat template and tokenizer config are not.

    Raises:
        InvalidRequest: a file is missing or broken. A chat template that cannot be used only refuses chats.
    """

    def __init__(self, files: Mapping[str, bytes]) -> None:
        if TOKENIZER_FILE not in files:
            raise InvalidRequest("tokenizer", expected=f"a {TOKENIZER_FILE}", got=sorted(files))
        self._tokenizer = _load(files[TOKENIZER_FILE])
        self.special_tokens = complete(self._tokenizer, files)  # their texts by name, such as eos_token
        self._chat = ChatTemplate(files, self.special_tokens)
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        self._spelling = Spelling(self._tokenizer)
        self.fingerprint = fingerprint(files)
        self.files = files

    @cached_property
    def characters_per_token(self) -> int | None:
        """The most characters of text that one token can stand for; None where there is no telling."""
        return characters_per_token(self._tokenizer)

    @cached_property
    def sampling(self) -> dict[str, float]:
        """What the model's authors would sample with, by the names of ``SamplingParams``."""
        return recommended(read_object(self.files, GENERATION_FILE))

    @property
    def chat_template(self) -> str | None:
        """As the model brought it; None if it has none that can be used."""
        return self._chat.source

    @property
    def vocab_size(self) -> int:
        """Ids the tokenizer knows, added tokens included; a model's logits may be wider."""
        return int(self._tokenizer.get_vocab_size(with_added_tokens=True))

    def encode(self, text: str, *, special: bool = True) -> list[int]:
        """Token ids of text; ``special`` adds what the tokenizer adds by itself (a BOS, say). Special tokens written
        in the text are recognised either way."""
        with panics_as_errors():
            return list(self._tokenizer.encode(text, add_special_tokens=special).ids)

    def decode(self, tokens: Sequence[int], *, prompt: Sequence[int] = ()) -> str:
        """What tokens add to the text of a prompt, special tokens left out."""
        detokenizer = self.detokenizer(prompt)
        return "".join([detokenizer.feed(token) for token in tokens]) + detokenizer.flush()

    def render_chat(
        self, messages: Sequence[Message], tools: Toolbox | None = None, kwargs: Mapping[str, Any] = NO_KWARGS
    ) -> str:
        """The prompt text of a conversation; see ChatTemplate.render."""
        return self._chat.render(messages, tools, kwargs)

    @property
    def tool_format(self) -> str:
        """How the model writes calls of tools: a name of ``tools.formats.FORMATS``."""
        return self._chat.tool_format

    def detokenizer(self, prompt: Sequence[int] = (), *, special: bool = False) -> Detokenizer:
        """For tokens that follow a prompt; ``special`` spells special tokens out."""
        return Detokenizer(self._spelling, prompt, special=special)


def token_table(files: Mapping[str, bytes]) -> dict[int, str]:
    """Tokens by id, added ones included. Raises InvalidRequest if a file is broken."""
    tokenizer = _load(files[TOKENIZER_FILE])
    complete(tokenizer, files)
    # Sorted, so that every process picks the same token where two share an id.
    return {token_id: token for token, token_id in sorted(tokenizer.get_vocab(with_added_tokens=True).items())}


def vocabulary_digest(files: Mapping[str, bytes]) -> VocabularyDigest:
    """What a drafter and its target must agree on."""
    return VocabularyDigest.of(token_table(files))


def fingerprint(files: Mapping[str, bytes]) -> str:
    """SHA-256 of tokenizer.json. Keys stored continuations, and pairs workers that send no vocabulary digest."""
    return hashlib.sha256(files[TOKENIZER_FILE]).hexdigest()


def codec_fingerprint(files: Mapping[str, bytes]) -> str:
    """SHA-256 over all files a codec is made of: whatever changes a text or its tokens changes it."""
    digest = hashlib.sha256()
    for name in sorted(files):
        digest.update(f"{name}\0{len(files[name])}\0".encode() + files[name])
    return digest.hexdigest()


def _load(content: bytes) -> Tokenizer:
    try:
        with panics_as_errors():
            return Tokenizer.from_buffer(content)
    except Exception as error:  # the library raises nothing more specific
        raise broken(TOKENIZER_FILE, "a tokenizer", error) from error
