"""Output processing: incremental detokenization, stop strings and finish reasons.

The result depends only on the prompt and the committed tokens, so replaying them after a failover gives the same text
and finish reason as processing them round by round.
"""

import codecs
import re
from codecs import utf_8_decode
from collections.abc import Callable, Container, Mapping, Sequence
from itertools import groupby, islice
from typing import Protocol

from tokenizers import Tokenizer, decoders, pre_tokenizers

from paceline.common.runtime.threads.failure_isolation import panics_as_errors
from paceline.common.types.errors import Described, InvalidRequest
from paceline.common.types.messages import Finish, FinishReason
from paceline.common.types.params import AnswerStops, SamplingParams
from paceline.text.answer_stops import AnswerStopMatcher
from paceline.text.stop_strings import NO_TOKEN, StopMatcher

# Detokenization works on bytes, because byte-level and byte-fallback tokenizers split characters anywhere. This way a
# complete character is recognised at once, a literal U+FFFD is an ordinary character, and invalid bytes become U+FFFD
# by Unicode's "maximal subparts" rule regardless of token boundaries.


REPLACEMENT = "\ufffd"  # replaces invalid UTF-8
_PROMPT_TAIL_TOKENS = 4  # prompt tokens that can affect the output text: a character has at most 4 bytes
_FALLBACK = re.compile(r"<0x([0-9A-Fa-f]{2})>")
# CPython's incremental decoder buffers these two bytes as an incomplete character, though nothing can complete them.
_SURROGATE_PREFIX = re.compile(rb"\xed[\xa0-\xbf]")


def _byte_symbols() -> Mapping[str, int]:
    """Map the byte-level alphabet to bytes: printable bytes stand for themselves, the others start at U+0100."""
    printable = {ord(symbol) for symbol in pre_tokenizers.ByteLevel.alphabet() if ord(symbol) < 256}
    others = [byte for byte in range(256) if byte not in printable]
    return {chr(byte): byte for byte in printable} | {chr(256 + i): byte for i, byte in enumerate(others)}


BYTE_SYMBOLS = _byte_symbols()
_BYTES_BY_CODE_POINT = {ord(symbol): byte for symbol, byte in BYTE_SYMBOLS.items()}


def _bytes_of(name: str) -> bytes:
    """Return the bytes of a byte-fallback or byte-level token, or b"" for any other token."""
    if fallback := _FALLBACK.fullmatch(name):
        return bytes.fromhex(fallback[1])
    return _byte_level_bytes(name)


def _byte_level_bytes(name: str) -> bytes:
    try:
        return codecs.charmap_encode(name, "strict", _BYTES_BY_CODE_POINT)[0]
    except UnicodeEncodeError:
        return b""


class TokenBytes:
    """Maps a token to the bytes it appends to a text."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._added = tokenizer.get_added_tokens_decoder()
        self.special = {i: token.content for i, token in self._added.items() if token.special}
        # Decoders treat the first token specially, so after a partial character this token stands in as context.
        plain_tokens = (token for token in range(tokenizer.get_vocab_size()) if self._is_plain(self._decode([token])))
        self._anchor = list(islice(plain_tokens, 1))
        # A byte-level token's text does not depend on its context, so it is decoded once if it is whole characters.
        self._context_free = isinstance(tokenizer.decoder, decoders.ByteLevel)
        self.known_texts: dict[int, str] = {}

    def is_text(self, token: int) -> bool:
        """Return whether the token is in the vocabulary and not special."""
        return token not in self.special and self._tokenizer.id_to_token(token) is not None

    def added(self, token: int, context: list[int]) -> tuple[bytes, list[int]]:
        """Return the bytes a text token appends after ``context`` (initially empty), and the next context."""
        data = b""
        if self._context_free and token not in self._added:  # reading its name is many times faster than decoding it
            data = _byte_level_bytes(self._tokenizer.id_to_token(token) or "")
        text = data.decode(errors="replace") or self._decode([*context, token])[len(self._decode(context)) :]
        if REPLACEMENT not in text:
            if self._context_free:
                self.known_texts[token] = text
            return text.encode(), [token]
        return _bytes_of(self._tokenizer.id_to_token(token) or "") or text.encode(), self._anchor

    def within_text(self, token: int) -> bytes:
        """Return the bytes that a token appends after other text. A special token appends its name."""
        return self.added(token, self._anchor)[0] if self.is_text(token) else self.special.get(token, "").encode()

    def all_within_text(self, names: Mapping[int, str]) -> list[bytes]:
        """Return ``within_text`` of every token, given their names by id."""
        pieces = [b""] * (max(names) + 1)
        if self._context_free:  # reading a byte-level token's name is many times faster than decoding it
            for token in names.keys() - self._added.keys():
                pieces[token] = _byte_level_bytes(names[token])
        return [piece or self.within_text(token) for token, piece in enumerate(pieces)]

    def _decode(self, tokens: Sequence[int]) -> str:
        with panics_as_errors():
            return str(self._tokenizer.decode(tokens, skip_special_tokens=True))

    @staticmethod
    def _is_plain(text: str) -> bool:
        return bool(text.strip()) and REPLACEMENT not in text


class TokenReader(Protocol):
    """An incremental detokenizer that spells out special tokens, such as a ``Detokenizer``."""

    def is_text(self, token: int) -> bool:
        """Return whether the token is in the vocabulary and not special."""

    def special_tokens_in(self, texts: Sequence[str]) -> dict[int, str]:
        """Return the names of the special tokens that occur in the texts, by id."""

    def read(self, token: int) -> str:
        """Return the text that the token would add next, without consuming it. Empty if it ends mid-character."""

    def feed(self, token: int) -> str:
        """Consume a token and return the text that it completes."""

    def flush(self) -> str:
        """Return the text that is held back at the end of the output."""


class Detokenizer:
    """An incremental detokenizer that emits text as soon as it can no longer change.

    A character that starts in the prompt belongs to the output only if the output completes it. The text of a token
    that ends inside a character is emitted with the token that completes the character.

    Args:
        special: Emit the text of special tokens instead of skipping them.
    """

    __slots__ = ("_context", "_held", "_partial", "_partial_from_prompt", "_special", "_token_bytes")

    def __init__(self, token_bytes: TokenBytes, prompt: Sequence[int] = (), *, special: bool = False) -> None:
        self._token_bytes = token_bytes
        self._special = special
        self._context: list[int] = []  # determines the next token's leading whitespace
        self._partial = b""  # bytes of an incomplete character
        self._held = ""  # text of the token that started that character
        self._partial_from_prompt = False
        for token in reversed(list(islice(filter(token_bytes.is_text, reversed(prompt)), _PROMPT_TAIL_TOKENS))):
            self.feed(token)
        self._held = ""
        self._partial_from_prompt = bool(self._partial)

    def is_text(self, token: int) -> bool:
        """Return whether the token adds at least one byte of text."""
        return self._token_bytes.is_text(token)

    def special_tokens_in(self, texts: Sequence[str]) -> dict[int, str]:
        joined = "\0".join(texts)
        return {token: name for token, name in self._token_bytes.special.items() if name in joined}

    def feed(self, token: int) -> str:
        """Append a token and return the text that became final, which is empty while a character is incomplete."""
        known = self._token_bytes.known_texts.get(token)
        if known is not None and not self._partial:
            self._context = [token]
            return known
        if not self._token_bytes.is_text(token):
            return self._token_bytes.special.get(token, "") if self._special else ""
        added, self._context = self._token_bytes.added(token, self._context)
        text = self._decode(added)
        if not self._partial:
            text, self._held = self._held + text, ""
        elif text:  # one character ended or was cut short, and another started
            text, self._held = self._held, text
        return text

    def feed_known(self, tokens: Sequence[int]) -> str | None:
        """Append tokens at once if all their texts are known. Otherwise append none, and return None."""
        if self._partial or not tokens:
            return None
        known_texts = self._token_bytes.known_texts
        text = ""
        for token in tokens:
            known = known_texts.get(token)
            if not known:
                return None
            text += known
        self._context = [token]
        return text

    def read(self, token: int) -> str:
        """Return a token's text at this position without appending it: its own, a character it completes, or ""."""
        if (known := self._token_bytes.known_texts.get(token)) is not None:
            return known
        if not self._token_bytes.is_text(token):
            return self._token_bytes.special.get(token, "")
        added, _ = self._token_bytes.added(token, self._context)
        for held, data in (("", added), (self._held, self._partial + added)):
            try:
                return held + data.decode()
            except UnicodeDecodeError:
                continue
        text = added.decode(errors="replace")
        return "" if text.endswith(REPLACEMENT) else text

    def flush(self) -> str:
        """Return the remaining text at the end of the output. An incomplete character becomes U+FFFD."""
        text = self._held + (REPLACEMENT if self._partial and not self._partial_from_prompt else "")
        self._held = ""
        self._partial = b""
        return text

    def _decode(self, added: bytes) -> str:
        data = self._partial + added
        text, num_consumed = utf_8_decode(data, "replace", _SURROGATE_PREFIX.fullmatch(data[-2:]) is not None)
        self._partial = data[num_consumed:]
        if self._partial_from_prompt and num_consumed:
            self._partial_from_prompt = False
            if text[0] == REPLACEMENT and not data.startswith(REPLACEMENT.encode()):
                return text[1:]
        return text


def make_stop_matcher(
    stop: Sequence[str], answer: AnswerStops | None, reader: TokenReader, *, skip_special: bool, include_stop: bool
) -> StopMatcher:
    """The verifier and the router's chat parser must cut an output at the same place."""
    skipped = list(reader.special_tokens_in(stop).values()) if stop and skip_special else []
    if answer is None:
        return StopMatcher(stop, skipped, include_stop=include_stop)
    is_shown = reader.is_text if skip_special else lambda _: True
    return AnswerStopMatcher(stop, skipped, answer, is_shown, include_stop=include_stop)


class OutputProcessor:
    """Detokenizes one output and decides when it finishes. No token may be pushed after that.

    A stop token (EOS or one from the request) is committed but has no text. The token that completes a stop string is
    committed, and the text is cut before the stop string. ``include_stop_str_in_output`` keeps the text of both. Any
    other finish flushes the held text.

    Args:
        max_tokens: The maximum output length.
        eos: The model's EOS token ids.
        committed: The number of tokens already committed; see ``resume``.
    """

    __slots__ = (
        "_detokenizer",
        "_matcher",
        "_max_tokens",
        "_params",
        "committed",
        "finish",
        "remaining",
        "stop_tokens",
    )

    def __init__(
        self,
        params: SamplingParams,
        *,
        max_tokens: int,
        eos: Sequence[int],
        detokenizer: Detokenizer,
        committed: int = 0,
    ) -> None:
        assert max_tokens >= 1, max_tokens
        self.stop_tokens = params.ends(eos)
        self._max_tokens = max_tokens
        self._detokenizer = detokenizer
        self._matcher = make_stop_matcher(
            params.stop,
            params.answer_stops,
            detokenizer,
            skip_special=params.skip_special_tokens,
            include_stop=params.include_stop_str_in_output,
        )
        self._params = params
        self.remaining = max_tokens - committed  # 0 after any finish
        self.committed = committed
        self.finish: Finish | None = None

    def extend(self, tokens: Sequence[int]) -> tuple[str, int]:
        """Push tokens until the output ends. Return their text and how many were committed."""
        if len(tokens) < self.remaining and not self._params.stop and self.stop_tokens.isdisjoint(tokens):
            self.committed += len(tokens)  # the usual round, in which nothing can end the output
            self.remaining -= len(tokens)
            return self._detokenizer.feed_known(tokens) or "".join(map(self._read, tokens)), len(tokens)
        texts = [self.push(token) for token in tokens if self.finish is None]
        return "".join(texts), len(texts)

    def push(self, token: int) -> str:
        """Commit a token and return the text that became final. Sets ``finish`` if the output ends here."""
        assert self.finish is None, f"token {token} after the end: {self.finish}"
        self.committed += 1
        is_stop = token in self.stop_tokens
        has_text = not is_stop or self._params.include_stop_str_in_output
        text = self._matcher.feed(self._read(token), token) if has_text else ""
        if is_stop:
            self.finish = Finish(FinishReason.STOP, stop_token_id=token)
        elif self.committed == self._max_tokens:
            self.finish = Finish(FinishReason.LENGTH)
        if self.finish is not None and self._matcher.stopped_by is None:
            text += self._matcher.finish(self._detokenizer.flush())
        if self._matcher.stopped_by is not None:
            self.finish = Finish(FinishReason.STOP, stop_string=self._matcher.stopped_by)
        self.remaining = 0 if self.finish else self.remaining - 1
        return text

    def skip(self, tokens: Sequence[int], markers: Container[int]) -> bool:
        """Read tokens that are already counted as committed. Return False if they contain a stop string."""
        for marker, run in groupby(tokens, lambda token: token if token in markers else NO_TOKEN):
            texts = map(self._read, run)
            for text in ["".join(texts)] if marker == NO_TOKEN else texts:
                self._matcher.feed(text, marker)
                if self._matcher.stopped_by is not None:
                    return False
        return True

    def _read(self, token: int) -> str:
        text = self._detokenizer.feed(token)
        if text or self._detokenizer.is_text(token):
            return text
        name = self._detokenizer.read(token)
        return self._matcher.placeholder(name) if self._params.skip_special_tokens else name


# Resuming replays only the last tokens, because later output depends only on the last few characters:
#
# - StopMatcher holds back fewer characters than the longest stop string has.
# - Detokenizer holds back an incomplete character, and the one before it if both are in the same token.
# - The first replayed character may be split and decode differently.
#
# The longest stop string plus two characters is therefore enough. A character has at most 4 bytes, and every text token
# adds at least one. Given that no earlier token finished the output, the last token decides whether it has finished.
# With ``answer_stops``, the earlier tokens are read too, because any of them may have ended the reasoning.


def resume(
    params: SamplingParams,
    prompt: Sequence[int],
    committed: Sequence[int],
    *,
    context_length: int,
    eos: Sequence[int],
    detokenizer: Callable[[Sequence[int]], Detokenizer],
) -> OutputProcessor:
    """Create an output processor positioned after ``committed``, which is empty for a new request.

    Args:
        detokenizer: Creates a detokenizer for the text after the given tokens.

    Raises:
        InvalidRequest: The committed tokens continue past the end of the output. A stop string before the replayed
            tokens is not detected.
    """
    max_tokens = min(params.max_tokens, context_length - len(prompt))
    num_replayed = 4 * (max(map(len, params.stop), default=0) + 2)
    is_text = detokenizer(()).is_text
    text_indices = (index for index in range(len(committed) - 1, -1, -1) if is_text(committed[index]))
    begin = next(islice(text_indices, num_replayed - 1, None), 0)
    preceding = committed[:begin]
    reader = detokenizer(prompt if params.answer_stops else [*prompt, *preceding])
    processor = OutputProcessor(params, max_tokens=max_tokens, eos=eos, detokenizer=reader, committed=begin)
    past_end = len(committed) > max_tokens or not params.ends(eos).isdisjoint(preceding)
    if params.answer_stops is not None:
        past_end |= not processor.skip(preceding, {token for _, token in params.answer_stops.token_ids})
    for token in committed[begin:]:
        if past_end or processor.finish is not None:
            raise InvalidRequest(
                "tokens",
                expected="no tokens after the end of the output",
                got=Described(f"{len(committed)} committed tokens"),
            )
        processor.push(token)
    return processor
