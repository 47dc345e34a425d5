"""What an answer looks like from outside: its text, and where it ends. A function of prompt and tokens alone.

Whoever rebuilds an answer from its committed tokens, in one go after a failover or round by round, gets the same text
and the same end.
"""

from __future__ import annotations

import re
from codecs import utf_8_decode
from collections.abc import Callable, Mapping, Sequence
from itertools import islice

from tokenizers import Tokenizer, pre_tokenizers

from paceline.nouns.errors import InvalidRequest
from paceline.nouns.messages import Finish, FinishReason
from paceline.nouns.params import SamplingParams
from paceline.runtime.apart import panics_as_errors

# Tokens → text --------------------------------------------------------------------------------------------------------
# Text is joined as bytes, because a token may end within a character: byte-level tokenizers and those that fall back to
# bytes cut characters anywhere. So what is complete is known at once, U+FFFD in a text is a character like any other,
# and bytes that are no text become U+FFFD by the rule of Unicode ("maximal subparts"), whatever tokens they came in.


REPLACEMENT = "\ufffd"  # stands for bytes that are no text
_TAIL = 4  # tokens of text that what follows may depend on: a character has at most 4 bytes
_FALLBACK = re.compile(r"<0x([0-9A-Fa-f]{2})>")
# CPython's incremental decoder buffers these two bytes as an incomplete character, though nothing can complete them.
_SURROGATE_PREFIX = re.compile(rb"\xed[\xa0-\xbf]")


def _byte_symbols() -> Mapping[str, int]:
    """The characters byte-level tokenizers write bytes as: printable ones as themselves, others from U+0100 on."""
    printable = {ord(symbol) for symbol in pre_tokenizers.ByteLevel.alphabet() if ord(symbol) < 256}
    others = [byte for byte in range(256) if byte not in printable]
    return {chr(byte): byte for byte in printable} | {chr(256 + i): byte for i, byte in enumerate(others)}


BYTE_SYMBOLS = _byte_symbols()


def _bytes_of(name: str) -> bytes:
    """The bytes a token's name stands for, in either way; none if it is text."""
    if fallback := _FALLBACK.fullmatch(name):
        return bytes.fromhex(fallback[1])
    return bytes(map(BYTE_SYMBOLS.__getitem__, name)) if BYTE_SYMBOLS.keys() >= set(name) else b""


class Spelling:
    """The bytes each token of a tokenizer adds to a text."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self.special = {i: token.content for i, token in tokenizer.get_added_tokens_decoder().items() if token.special}
        # Decoders treat a text's first token differently, which a token after bytes of a character is not.
        whole = (token for token in range(tokenizer.get_vocab_size()) if self._is_plain(self._decode([token])))
        self._anchor = list(islice(whole, 1))

    def is_text(self, token: int) -> bool:
        """Whether it has text at all: neither a special token nor an id that the tokenizer doesn't have."""
        return token not in self.special and self._tokenizer.id_to_token(token) is not None

    def added(self, token: int, context: list[int]) -> tuple[bytes, list[int]]:
        """The bytes a token of text adds after a context, and the context of the next. A text begins without one."""
        before, text = self._decode(context), self._decode([*context, token])
        text = text[len(before) :]
        if REPLACEMENT not in text:
            return text.encode(), [token]
        return _bytes_of(self._tokenizer.id_to_token(token) or "") or text.encode(), self._anchor

    def _decode(self, tokens: Sequence[int]) -> str:
        with panics_as_errors():
            return str(self._tokenizer.decode(tokens, skip_special_tokens=True))

    @staticmethod
    def _is_plain(text: str) -> bool:
        return bool(text.strip()) and REPLACEMENT not in text


class Detokenizer:
    """What tokens add to the text of a prompt, released as soon as it can no longer change.

    A character that the prompt began and these tokens complete is theirs; one that they don't complete is the prompt's.
    A token that ends within a character has its text released with whoever completes it.

    Args:
        prompt: tokens before these.
        special: spell special tokens out, which have no text otherwise.
    """

    __slots__ = ("_context", "_held", "_owed", "_partial", "_special", "_spelling")

    def __init__(self, spelling: Spelling, prompt: Sequence[int] = (), *, special: bool = False) -> None:
        self._spelling = spelling
        self._special = special
        self._context: list[int] = []  # decides on the spaces of the next token
        self._partial = b""  # of a character that is not complete
        self._held = ""  # text of the token that began it
        self._owed = False  # the prompt began it
        for token in reversed(list(islice(filter(spelling.is_text, reversed(prompt)), _TAIL))):
            self.feed(token)
        self._held, self._owed = "", bool(self._partial)

    def is_text(self, token: int) -> bool:
        """Whether a token adds to the text, by a byte at least."""
        return self._spelling.is_text(token)

    def feed(self, token: int) -> str:
        """Text that became final with this token; empty while a character is incomplete."""
        if not self._spelling.is_text(token):
            return self._spelling.special.get(token, "") if self._special else ""
        added, self._context = self._spelling.added(token, self._context)
        text = self._decode(added)
        if not self._partial:
            text, self._held = self._held + text, ""
        elif text:  # a character was broken off, and another begun
            text, self._held = self._held, text
        return text

    def read(self, token: int) -> str:
        """What a token would read like here: its own text, or that of the character it completes, or nothing."""
        if not self._spelling.is_text(token):
            return self._spelling.special.get(token, "")
        added, _ = self._spelling.added(token, self._context)
        for held, data in (("", added), (self._held, self._partial + added)):
            try:
                return held + data.decode()
            except UnicodeDecodeError:
                continue
        text = added.decode(errors="replace")
        return "" if text.endswith(REPLACEMENT) else text

    def flush(self) -> str:
        """The rest, for a text that ends here; half a character is U+FFFD."""
        text = self._held + (REPLACEMENT if self._partial and not self._owed else "")
        self._held, self._partial = "", b""
        return text

    def _decode(self, added: bytes) -> str:
        data = self._partial + added
        text, used = utf_8_decode(data, "replace", _SURROGATE_PREFIX.fullmatch(data[-2:]) is not None)
        self._partial = data[used:]
        if self._owed and used:
            self._owed = False
            if text[0] == REPLACEMENT and not data.startswith(REPLACEMENT.encode()):
                return text[1:]
        return text


# Stop strings ---------------------------------------------------------------------------------------------------------
# An answer ends at the first character that completes a stop string; if it completes several at once, the longest one
# counts. Text from the stop string's first character on is never given out. Both are functions of the whole text alone,
# however it was cut into pieces: a character is scanned once, and what might still turn out to be the beginning of a
# stop string is held back until it can't.


class StopMatcher:
    """Finds the stop string that ends a text, and releases the text before it.

    Invariant: ``held`` is the longest suffix of the text so far that is a proper prefix of a stop string, so whatever
    was released can't be part of one.
    """

    __slots__ = ("_held", "_longest", "_stops", "stopped_by")

    def __init__(self, stops: Sequence[str]) -> None:
        assert all(stops), f"an empty stop string would end every answer at once: {stops!r}"
        # Longest first: of the stop strings that end at the same character, the first one found counts.
        self._stops = sorted(set(stops), key=lambda stop: (-len(stop), stop))
        self._longest = max(map(len, stops), default=0)
        self._held = ""
        self.stopped_by: str | None = None

    @property
    def held(self) -> str:
        """Text that may be the beginning of a stop string."""
        return self._held

    def feed(self, text: str) -> str:
        """Append text; returns what is now known to precede any stop string. See ``stopped_by`` afterwards."""
        assert self.stopped_by is None, f"text after the stop string {self.stopped_by!r}"
        if not self._stops:
            return text
        text = self._held + text
        found = self._first_end(text)
        if found is not None:
            end, self.stopped_by = found
            self._held = ""
            return text[: end - len(self.stopped_by)]
        kept = self._undecided(text)
        self._held = text[len(text) - kept :]
        return text[: len(text) - kept]

    def flush(self) -> str:
        """The held text, for an answer that ended otherwise."""
        held, self._held = self._held, ""
        return held

    def _first_end(self, text: str) -> tuple[int, str] | None:
        ends = [(text.find(stop) + len(stop), stop) for stop in self._stops if stop in text]
        return min(ends, key=lambda found: found[0], default=None)

    def _undecided(self, text: str) -> int:
        """Length of the longest suffix that is a proper prefix of a stop string."""
        for length in range(min(self._longest - 1, len(text)), 0, -1):
            suffix = text[-length:]
            if any(stop.startswith(suffix) for stop in self._stops):
                return length
        return 0


# Answers --------------------------------------------------------------------------------------------------------------


class Answer:
    """The end rules and the text of one answer. Tokens past the end must not be pushed.

    A stop token (the model's end of sequence or one of the request's) counts as committed and has no text. The token
    that completes a stop string is committed; the text is cut before the stop string. At any other end the text held
    back is given out, an incomplete character as U+FFFD.

    Args:
        limit: tokens it may have.
        eos: the model's own end-of-sequence tokens.
        detokenizer: of what these tokens add to those before them.
        committed: tokens it has already; see ``resume``.
    """

    __slots__ = ("_detokenizer", "_limit", "_matcher", "_stop_tokens", "committed", "finish")

    def __init__(
        self,
        params: SamplingParams,
        *,
        limit: int,
        eos: Sequence[int],
        detokenizer: Detokenizer,
        committed: int = 0,
    ) -> None:
        assert limit >= 1, limit
        self._stop_tokens = params.ends(eos)
        self._limit = limit
        self._detokenizer = detokenizer
        self._matcher = StopMatcher(params.stop)
        self.committed = committed
        self.finish: Finish | None = None

    @property
    def remaining(self) -> int:
        """Tokens that may still be committed."""
        return 0 if self.finish else self._limit - self.committed

    def push(self, token: int) -> str:
        """Commit a token; returns the text that became final. See ``finish`` afterwards."""
        assert self.finish is None, f"token {token} after the end: {self.finish}"
        self.committed += 1
        text = ""
        if token in self._stop_tokens:
            self.finish = Finish(FinishReason.STOP, stop_token_id=token)
        else:
            text = self._detokenizer.feed(token)
            if self.committed == self._limit:
                self.finish = Finish(FinishReason.LENGTH)
        if self.finish is not None:
            text += self._detokenizer.flush()
        text = self._matcher.feed(text)
        if self._matcher.stopped_by is not None:
            self.finish = Finish(FinishReason.STOP, stop_string=self._matcher.stopped_by)
        return text if self.finish is None else text + self._matcher.flush()


# Resuming an answer reads its last tokens again, not all of them: what comes next depends on its last characters alone.
#
# - Of what was released, StopMatcher holds back fewer characters than the longest stop string has.
# - Detokenizer releases neither a character that is incomplete nor the one before, if both are in one token.
# - The first character read may be cut in two, and not be what it was.
#
# So two characters more than the longest stop string has are enough. Each is 4 bytes at most, and each token with text
# adds a byte at least. Whether the answer has ended is up to its last token, once those before it are known not to.


def resume(
    params: SamplingParams,
    prompt: Sequence[int],
    committed: Sequence[int],
    *,
    context_length: int,
    eos: Sequence[int],
    detokenizer: Callable[[Sequence[int]], Detokenizer],
) -> Answer:
    """An answer as far as its committed tokens go; without any, a new one.

    Args:
        detokenizer: makes one for what follows other tokens.

    Raises:
        InvalidRequest: the committed tokens go on after the answer's end; not noticed of a stop string long before.
    """
    limit = min(params.max_tokens, context_length - len(prompt))
    decisive = 4 * (max(map(len, params.stop), default=0) + 2)
    is_text = detokenizer(()).is_text
    texts = (place for place in range(len(committed) - 1, -1, -1) if is_text(committed[place]))
    begin = next(islice(texts, decisive - 1, None), 0)
    before = committed[:begin]
    answer = Answer(params, limit=limit, eos=eos, detokenizer=detokenizer([*prompt, *before]), committed=begin)
    beyond = len(committed) > limit or not params.ends(eos).isdisjoint(before)
    for token in committed[begin:]:
        if beyond or answer.finish is not None:
            raise InvalidRequest(
                "tokens", expected="nothing after the answer's end", got=f"{len(committed)} committed tokens"
            )
        answer.push(token)
    return answer
