"""A model's tokenizer and chat template, without torch or transformers.

The target sends its tokenizer files over the wire, so every process builds the same codec from the same bytes.
"""

import hashlib
import sys
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from tokenizers import Tokenizer

from paceline.common.runtime.threads.failure_isolation import panics_as_errors
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import ChatEnding, Toolbox
from paceline.common.types.vocabulary import VocabularyDigest
from paceline.text.added_tokens import add_configured_tokens
from paceline.text.chat import NO_KWARGS, ChatTemplate
from paceline.text.chat_format import ChatFormat, detect_chat_format
from paceline.text.generation_config import GENERATION_FILE, Defaults
from paceline.text.messages import Message
from paceline.text.output_processor import Detokenizer, TokenBytes
from paceline.text.reuse import reusable
from paceline.text.token_length import characters_per_token
from paceline.text.token_names import token_names
from paceline.text.tokenizer_classes import apply_prefix_space
from paceline.text.tokenizer_config import CONFIG_FILE, malformed_file_error, read_object
from paceline.text.windows import UNMERGED_CHARACTER, WINDOW_CHARACTERS, encode_in_windows

TOKENIZER_FILE = "tokenizer.json"
_TAIL_CHARACTERS = 256  # hold the tokens with which a chat template begins an answer


class TextCodec:
    """One model's tokenizer and chat template.

    Args:
        files: file name -> content; ``tokenizer.json`` is required, the chat template and tokenizer config are not.

    Raises:
        InvalidRequest: A file is missing or malformed. An invalid chat template fails only chat requests.
    """

    def __init__(self, files: Mapping[str, bytes]) -> None:
        self._tokenizer, self.special_tokens = load_tokenizer(files)
        self._chat = ChatTemplate(files, self.special_tokens)
        self._token_bytes = TokenBytes(self._tokenizer)
        self.fingerprint = fingerprint(files)
        self.files = files
        self._tokens_by_suffix: dict[int, list[int]] = {}
        self._unambiguous: dict[str, bool] = {}  # by special token

    @cached_property
    def characters_per_token(self) -> int | None:
        """An upper bound on the characters one token covers, or None if there is no known bound."""
        return characters_per_token(self._tokenizer)

    @cached_property
    def defaults(self) -> Defaults:
        return Defaults.from_json(read_object(self.files, GENERATION_FILE))

    @property
    def sampling(self) -> dict[str, float]:
        """The model's default sampling parameters, keyed by ``SamplingParams`` field."""
        return self.defaults.options

    @property
    def chat_template(self) -> str | None:
        """The template source, or None if the model has no usable template."""
        return self._chat.source

    @property
    def vocab_size(self) -> int:
        """The number of token ids, including added tokens. The model's logits may be wider."""
        return int(self._tokenizer.get_vocab_size(with_added_tokens=True))

    def encode(self, text: str, *, special: bool = True, max_tokens: int = sys.maxsize) -> list[int]:
        """Tokenize text. ``special`` adds tokens such as BOS; special tokens in the text are always parsed.

        A result of more than ``max_tokens`` may cover only the start of the text.
        """
        with panics_as_errors():
            if len(text) <= WINDOW_CHARACTERS:
                return list(self._tokenizer.encode(text, add_special_tokens=special).ids)
            leading, trailing = self.added_around if special else ((), ())
            return [*leading, *encode_in_windows(self._tokenizer, text, max_tokens), *trailing]

    @cached_property
    def image_markers(self) -> tuple[str, ...]:
        """The added tokens in an image's placeholder. There are none if the model takes no images."""
        placeholder = self._chat.image_placeholder
        tokens = self.encode(placeholder, special=False) if placeholder else ()
        return tuple(filter(None, map(self.added_token_text, tokens)))

    def added_token_text(self, token: int) -> str:
        """Return the text of an added token, or nothing for another."""
        return self._added_texts.get(token, "")

    @cached_property
    def _added_texts(self) -> dict[int, str]:
        return {token: added.content for token, added in self._tokenizer.get_added_tokens_decoder().items()}

    def last_cut_marker(self, text: str) -> str:
        """Return the last special token near the end of a text before which a cut changes no token, or nothing."""
        tail = text[-_TAIL_CHARACTERS:]
        found = [(tail.rfind(marker), marker) for marker in self._special_markers if marker in tail]
        return next((marker for _, marker in sorted(found, reverse=True) if self._is_always_a_token(marker)), "")

    @cached_property
    def _special_markers(self) -> list[str]:
        """A tokenizer first splits its input at these, and then treats each part by itself."""
        added = self._tokenizer.get_added_tokens_decoder().values()
        exact = (token for token in added if not (token.normalized or token.lstrip or token.single_word))
        return [token.content for token in exact if token.special]

    def _is_always_a_token(self, marker: str) -> bool:
        """Whether no added token can begin before an occurrence of the marker, and end within or after it."""
        if marker not in self._unambiguous:
            added = (token.content for token in self._tokenizer.get_added_tokens_decoder().values())
            rests = (content[start:] for content in added for start in range(1, len(content)))
            self._unambiguous[marker] = not any(rest.startswith(marker) or marker.startswith(rest) for rest in rests)
        return self._unambiguous[marker]

    def encode_continuation(self, text: str, max_tokens: int = sys.maxsize) -> list[int]:
        """Like ``encode``, without the space that SentencePiece tokenizers put before a document."""
        lead = self.encode(UNMERGED_CHARACTER, special=False)
        if lead and self._token_bytes.within_text(lead[0]).startswith(b" "):
            tokens = self.encode(UNMERGED_CHARACTER + text, special=False, max_tokens=max_tokens + len(lead))
            if tokens[: len(lead)] == lead:
                return tokens[len(lead) :]
        return self.encode(text, special=False, max_tokens=max_tokens)

    @cached_property
    def added_around(self) -> tuple[Sequence[int], Sequence[int]]:
        """The special tokens that ``encode`` adds before a text, and those that it adds after."""
        with panics_as_errors():
            encoding = self._tokenizer.encode("a")
        own = [index for index, is_added in enumerate(encoding.special_tokens_mask) if not is_added]
        return (encoding.ids[: own[0]], encoding.ids[own[-1] + 1 :]) if own else (encoding.ids, ())

    def token_ids(self, names: Sequence[str]) -> list[int]:
        """Return the ids of those names that are in the vocabulary."""
        return [token for token in map(self._tokenizer.token_to_id, names) if token is not None]

    def decode(self, tokens: Sequence[int], *, prompt: Sequence[int] = ()) -> str:
        """Return the text that ``tokens`` append to ``prompt``, skipping special tokens."""
        detokenizer = self.detokenizer(prompt)
        return "".join([detokenizer.feed(token) for token in tokens]) + detokenizer.flush()

    def render_chat(
        self,
        messages: Sequence[Message],
        tools: Toolbox | None = None,
        kwargs: Mapping[str, Any] = NO_KWARGS,
        ending: ChatEnding | None = None,
    ) -> str:
        return self._chat.render(messages, tools, kwargs, ending)

    @cached_property
    def chat_format(self) -> ChatFormat:
        added = {token.content: token_id for token_id, token in self._tokenizer.get_added_tokens_decoder().items()}
        return detect_chat_format(self._chat, added)

    def tokens_ending_with(self, token: int) -> Sequence[int]:
        """Return the tokens whose text ends with this one's. The first call for a token reads the whole vocabulary."""
        if token not in self._tokens_by_suffix:
            suffix, vocabulary = self._tokenizer.id_to_token(token) or "", self._tokenizer.get_vocab()
            self._tokens_by_suffix[token] = sorted(other for text, other in vocabulary.items() if text.endswith(suffix))
        return self._tokens_by_suffix[token]

    def detokenizer(self, prompt: Sequence[int] = (), *, special: bool = False) -> Detokenizer:
        """Create a detokenizer for the output after ``prompt``. ``special`` keeps special tokens."""
        return Detokenizer(self._token_bytes, prompt, special=special)


@reusable
def load_tokenizer(files: Mapping[str, bytes]) -> tuple[Tokenizer, dict[str, str]]:
    """Return the configured tokenizer, and the text of its special tokens by name, such as ``eos_token``.

    The tokenizer may be shared, so it must not be modified.
    """
    if TOKENIZER_FILE not in files:
        raise InvalidRequest("tokenizer", expected=f"a {TOKENIZER_FILE}", got=sorted(files))
    tokenizer = _load(files[TOKENIZER_FILE])
    special_tokens = add_configured_tokens(tokenizer, files)
    apply_prefix_space(read_object(files, CONFIG_FILE), tokenizer)
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer, special_tokens


@reusable
def token_table(files: Mapping[str, bytes]) -> Mapping[int, str]:
    """Return all tokens by id, including added ones. Raises InvalidRequest if a file is malformed."""
    tokenizer, _ = load_tokenizer(files)
    return token_names(tokenizer)


@reusable
def vocabulary_digest(files: Mapping[str, bytes]) -> VocabularyDigest:
    """Return the digest that a drafter and its target must agree on."""
    return VocabularyDigest.of(token_table(files))


def vocabularies_differ(draft_files: Mapping[str, bytes], target_files: Mapping[str, bytes]) -> bool:
    """Whether a draft model's token ids need translating for its target."""
    if fingerprint(draft_files) == fingerprint(target_files):
        return False
    return bool(vocabulary_digest(draft_files).mismatch(vocabulary_digest(target_files)))


def fingerprint(files: Mapping[str, bytes]) -> str:
    """SHA-256 of tokenizer.json. Keys stored continuations, and pairs workers that send no vocabulary digest."""
    return hashlib.sha256(files[TOKENIZER_FILE]).hexdigest()


def codec_fingerprint(files: Mapping[str, bytes]) -> str:
    """SHA-256 over all of a codec's files, so it covers everything that affects text or tokens."""
    digest = hashlib.sha256()
    for name in sorted(files):
        digest.update(f"{name}\0{len(files[name])}\0".encode() + files[name])
    return digest.hexdigest()


def _load(content: bytes) -> Tokenizer:
    try:
        with panics_as_errors():
            return Tokenizer.from_buffer(content)
    except Exception as error:  # the library raises nothing more specific
        raise malformed_file_error(TOKENIZER_FILE, "a tokenizer", error) from error
