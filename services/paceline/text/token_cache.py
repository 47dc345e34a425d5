"""Tokenises a long conversation message by message, since each turn repeats the earlier ones."""

import hashlib
import sys
from array import array
from collections import OrderedDict

from paceline.text.codec import TextCodec

MAX_TOKENS = 4_000_000  # per process, at four bytes each
ENTRY_TOKENS = 80  # what an entry's own memory counts as
MIN_PART_CHARACTERS = 256  # shorter parts join the next


class TokenCache:
    """A hit saves time, which would reveal the text to others, so cache scopes share nothing. Not thread-safe."""

    def __init__(self, max_tokens: int = MAX_TOKENS) -> None:
        self._max_tokens = max_tokens
        self._entries: OrderedDict[tuple[str, str, bytes], array[int]] = OrderedDict()  # least recently used first
        self.num_tokens = 0

    def encode(self, codec: TextCodec, text: str, scope: str, max_tokens: int = sys.maxsize) -> array[int]:
        """Like ``codec.encode``, without adding special tokens. The result must not be modified."""
        key = codec.fingerprint, scope, hashlib.sha256(text.encode(errors="surrogatepass")).digest()
        if (tokens := self._entries.get(key)) is not None:
            self._entries.move_to_end(key)
            return tokens
        tokens = array("I", codec.encode(text, special=False, max_tokens=max_tokens))
        if len(tokens) > max_tokens:  # they may be incomplete
            return tokens
        self._entries[key] = tokens
        self.num_tokens += ENTRY_TOKENS + len(tokens)
        while self.num_tokens > self._max_tokens:
            self.num_tokens -= ENTRY_TOKENS + len(self._entries.popitem(last=False)[1])
        return tokens

    def encode_chat(self, codec: TextCodec, text: str, scope: str, max_tokens: int = sys.maxsize) -> array[int]:
        """Like ``encode``. It cuts the text before the special token that last began a part of its template."""
        tokens = array("I")
        marker = codec.last_cut_marker(text)
        start = 0
        while start < len(text) and len(tokens) <= max_tokens:
            end = text.find(marker, start + MIN_PART_CHARACTERS) if marker else -1
            end = len(text) if end < 0 else end
            tokens += self.encode(codec, text[start:end], scope, max_tokens - len(tokens))
            start = end
        return tokens
