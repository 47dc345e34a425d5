"""One tenant's completions, searchable by the preceding tokens.

Completions are stored back to back in a ring buffer of token ids. As in LZ77 match finders, a hash chain links each
position to the previous occurrence of the same n-gram; a search walks it from the newest and takes the longest match.
This costs eight bytes per token, a tenth of an n-gram dictionary.

There is one writer at a time, with concurrent readers. Every candidate is therefore checked against the tokens, so
overwritten or expired entries do not match.

All cache salts share the ring, so that they cannot multiply the tenant's quota. A lookup sees only its own salt.
"""

from __future__ import annotations

import zlib
from array import array
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass

from paceline.prefix_cache.continuations import Continuation

NGRAM_SIZE = 3  # the shortest match that a search finds
MAX_MATCH_TOKENS = 32  # longer matches are no stronger evidence
MAX_CANDIDATES = 16  # occurrences examined per search
REALIGN_WINDOW = 12  # tokens searched on either side of a mismatch
BOUNDARY = 0xFFFF_FFFF  # separates completions and fills free space; not a valid token id
_SHIFT, _SLOTS = 6, 1 << 17  # after NGRAM_SIZE shifts a token no longer affects the hash


@dataclass(frozen=True, slots=True)
class _Entry:
    start: int
    end: int  # exclusive; a BOUNDARY follows
    contexts: tuple[bytes, ...]
    noise: bytes
    stored_s: float


class CompletionIndex:
    """A ring of ``capacity`` tokens. A *position* is the ring index just after a match; 0 means no match."""

    def __init__(self, capacity: int) -> None:
        assert capacity > 4 * MAX_MATCH_TOKENS, capacity
        self._capacity = capacity
        self._tokens = array("I", [BOUNDARY])  # grows up to the capacity
        self._previous = array("I", [0])  # by position: the previous occurrence of its n-gram
        self._latest = array("I", bytes(4 * _SLOTS))  # by n-gram hash: the latest occurrence
        self._salts: list[str] = []  # by ring index; it grows only as far as salted completions reach
        self._next = 1
        self._entries: deque[_Entry] = deque()  # oldest first
        self._starts: dict[bytes, int] = {}  # by context: the start of its latest completion
        self._noises: Counter[bytes] = Counter()

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, completion: Continuation, now_s: float, salt: str = "") -> bool:
        """Store a completion in O(length). Returns False if it equals, or is a prefix of, the stored one."""
        contexts = _salted(completion.contexts, salt)
        start = completion.start
        tokens = completion.tokens[: self._capacity // 4]
        known = self._starts.get(contexts[0])
        if known is not None and self._tokens[known : known + len(tokens) - start] == tokens[start:]:
            return False
        self._noises[completion.noise] += 1  # first, so that a reader who finds the tokens also sees the noise
        begin = self._allocate(len(tokens))
        end = self._next = begin + len(tokens)
        self._next += 1
        num_missing = self._next - len(self._tokens)
        if num_missing > 0:
            self._previous.extend([0] * num_missing)
            self._tokens.extend([BOUNDARY] * num_missing)
        if salt or begin < len(self._salts):
            self._salts.extend([""] * (end - len(self._salts)))
            self._salts[begin:end] = [salt] * len(tokens)
        self._tokens[begin:end] = tokens
        self._index(begin, end, _slot_mask(salt))
        self._starts.update(dict.fromkeys(contexts, begin + start))
        self._entries.append(_Entry(begin, end, contexts, completion.noise, now_s))
        return True

    def expire(self, before_s: float) -> None:
        while self._entries and self._entries[0].stored_s < before_s:
            self._evict_oldest()

    def has_noise(self, noise: bytes) -> bool:
        """Whether any stored completion was sampled with this noise."""
        return self._noises[noise] > 0

    def completion_start(self, contexts: Sequence[bytes], salt: str = "") -> int:
        """Return the position of the completion of the longest known context, or 0."""
        return next((position for context in _salted(contexts, salt) if (position := self._starts.get(context))), 0)

    def find(self, text: Sequence[int], length: int, salt: str = "") -> tuple[int, int]:
        """Return the position and length of the longest match (at least NGRAM_SIZE) of ``text[:length]``'s suffix."""
        slot = 0
        for token in text[max(0, length - NGRAM_SIZE) : length]:
            slot = _roll_hash(slot, token)
        position = self._latest[slot ^ _slot_mask(salt)]
        best = 0
        best_len = NGRAM_SIZE - 1
        for _ in range(MAX_CANDIDATES):
            match_len = self.match_length(text, length, position, salt)
            if match_len > best_len:
                best = position
                best_len = match_len
            if not position or best_len == MAX_MATCH_TOKENS:
                break
            position = self._previous[position]
        return (best, best_len) if best else (0, 0)

    def match_length(self, text: Sequence[int], length: int, position: int, salt: str = "") -> int:
        """Count the tokens before ``position`` that match the end of ``text[:length]``, up to MAX_MATCH_TOKENS."""
        if not position or self._salt_at(position - 1) != salt:
            return 0
        limit = min(length, position, MAX_MATCH_TOKENS) if position < len(self._tokens) else 0
        tokens = self._tokens
        return next((n for n in range(limit) if tokens[position - 1 - n] != text[length - 1 - n]), limit)

    def realign(self, position: int, token: int, salt: str = "") -> int:
        """Return where to resume after a mismatch on ``token``.

        If the token occurs nearby, assume an insertion or deletion and resume after it. Otherwise assume a substitution
        and stay at ``position``.
        """
        window = range(max(1, position - REALIGN_WINDOW), min(len(self._tokens), position + REALIGN_WINDOW))
        candidates = (end for end in window if self._tokens[end - 1] == token and self._salt_at(end - 1) == salt)
        return min(candidates, key=lambda candidate: abs(candidate - position), default=position)

    def tokens_at(self, position: int, count: int, salt: str = "") -> tuple[int, ...]:
        """Return up to ``count`` tokens from ``position``, stopping at the end of the completion."""
        if not position or self._salt_at(position) != salt:
            return ()
        found = self._tokens[position : position + count]
        if self._salt_at(position) != salt:  # it was overwritten meanwhile
            return ()
        return tuple(found[: found.index(BOUNDARY)] if BOUNDARY in found else found)

    def _salt_at(self, index: int) -> str:
        return self._salts[index] if index < len(self._salts) else ""

    def _allocate(self, count: int) -> int:
        """Return a start position for ``count`` tokens and a boundary, evicting whatever overlaps."""
        begin = self._next
        if begin + count >= self._capacity:
            while self._entries and self._entries[0].start >= begin:  # the ring's tail holds the oldest entries
                self._evict_oldest()
            begin = 1
        while self._entries and begin <= self._entries[0].start <= begin + count:
            self._evict_oldest()
        return begin

    def _evict_oldest(self) -> None:
        old = self._entries.popleft()
        self._tokens[old.start : old.end] = array("I", [BOUNDARY]) * (old.end - old.start)
        for context in old.contexts:
            if old.start <= self._starts.get(context, 0) < old.end:
                del self._starts[context]
        self._noises[old.noise] -= 1
        if not self._noises[old.noise]:
            del self._noises[old.noise]

    def _index(self, begin: int, end: int, slot_mask: int) -> None:
        tokens = self._tokens
        previous = self._previous
        latest = self._latest
        slot = 0
        for position in range(begin + 1, end):
            slot = _roll_hash(slot, tokens[position - 1])
            if position - begin >= NGRAM_SIZE:
                previous[position] = latest[slot ^ slot_mask]
                latest[slot ^ slot_mask] = position


def _salted(contexts: Sequence[bytes], salt: str) -> tuple[bytes, ...]:
    return tuple(salt.encode() + context for context in contexts)


def _slot_mask(salt: str) -> int:
    """Give each salt its own hash chains, so that another's copies of a text do not use up a search's candidates."""
    return zlib.crc32(salt.encode()) % _SLOTS


def _roll_hash(slot: int, token: int) -> int:
    return (slot << _SHIFT ^ token * 0x9E3779B1 >> 13) & _SLOTS - 1
