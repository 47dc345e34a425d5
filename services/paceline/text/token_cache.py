"""Tokenises a long conversation message by message, since each turn repeats the earlier ones.

Any of a router's processes may get the next turn, so they pass each other what they have added.
"""

import hashlib
import struct
import sys
from array import array
from collections import OrderedDict

from paceline.text.codec import TextCodec

MAX_TOKENS = 4_000_000  # per process, at four bytes each
ENTRY_TOKENS = 80  # what an entry's own memory counts as
MIN_PART_CHARACTERS = 256  # shorter parts join the next
_ENTRY_HEADER = struct.Struct("32sI")  # its key and its number of tokens


class TokenCache:
    """A hit saves time, which would reveal the text to others, so cache scopes share nothing. Not thread-safe."""

    def __init__(self, max_tokens: int = MAX_TOKENS) -> None:
        self._max_tokens = max_tokens
        self._entries: OrderedDict[bytes, array[int]] = OrderedDict()  # least recently used first
        self._news: list[bytes] = []
        self.num_tokens = 0

    def encode(self, codec: TextCodec, text: str, scope: str, max_tokens: int = sys.maxsize) -> array[int]:
        """Like ``codec.encode``, without adding special tokens. The result must not be modified."""
        key = hashlib.sha256(f"{codec.fingerprint} {scope!r} {text}".encode(errors="surrogatepass")).digest()
        if (tokens := self._entries.get(key)) is not None:
            self._entries.move_to_end(key)
            return tokens
        tokens = array("I", codec.encode(text, special=False, max_tokens=max_tokens))
        if len(tokens) > max_tokens:  # they may be incomplete
            return tokens
        self._add(key, tokens)
        self._news.append(_ENTRY_HEADER.pack(key, len(tokens)) + tokens)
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

    def take_news(self) -> bytes:
        """Return the entries that were encoded since the last call."""
        news, self._news = self._news, []
        return b"".join(news)

    def add_news(self, news: bytes) -> None:
        """Add what ``take_news`` has returned, of one or more caches."""
        end = 0
        while end < len(news):
            key, count = _ENTRY_HEADER.unpack_from(news, end)
            tokens, start = array("I"), end + _ENTRY_HEADER.size
            end = start + count * tokens.itemsize
            if key not in self._entries:
                tokens.frombytes(news[start:end])
                self._add(key, tokens)

    def _add(self, key: bytes, tokens: array[int]) -> None:
        self._entries[key] = tokens
        self.num_tokens += ENTRY_TOKENS + len(tokens)
        while self.num_tokens > self._max_tokens:
            self.num_tokens -= ENTRY_TOKENS + len(self._entries.popitem(last=False)[1])
