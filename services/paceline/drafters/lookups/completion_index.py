"""One tenant's completions, searchable by the preceding tokens.

Completions are stored back to back in a ring buffer of token ids. As in LZ77 match finders, a hash chain links each
position to the previous occurrence of the same n-gram. There are chains for several n, so that a search finds both long
matches of a common suffix and short matches of a rare one.

A salt separates the tenant's callers. All share the ring, so that they cannot multiply its quota, but a lookup sees
only its own salt.
Not thread-safe.
"""

import threading
import zlib
from array import array
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass

from paceline.cache.prefixes.continuations import Continuation
from paceline.drafters.lookups.occurrences import BOUNDARY, MAX_MATCH_TOKENS, Suffix, until_boundary

NGRAM_SIZES = (4, 2, 1)
MAX_CANDIDATES = 4  # more gain nothing
_FIRST = MAX_MATCH_TOKENS  # position; boundaries precede it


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
        self.lock = threading.Lock()  # for its users
        self.tokens = array("I", [BOUNDARY]) * _FIRST  # grows up to the capacity
        self._previous = [array("I", [0]) * _FIRST for _ in NGRAM_SIZES]  # by position: the n-gram's occurrence before
        self._mask = (1 << capacity.bit_length() - 1) - 1
        self._latest = array("I", [0]) * (self._mask + 1)  # by n-gram hash: the latest occurrence
        self._salts: list[str] = []  # by ring index; it grows only as far as salted completions reach
        self._next = _FIRST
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
        if known is not None and self.tokens[known : known + len(tokens) - start] == tokens[start:]:
            return False
        noise = salt.encode() + completion.noise
        self._noises[noise] += 1
        begin = self._allocate(len(tokens))
        end = self._next = begin + len(tokens)
        self._next += 1
        num_missing = self._next - len(self.tokens)
        if num_missing > 0:
            for previous in self._previous:
                previous.extend([0] * num_missing)
            self.tokens.extend([BOUNDARY] * num_missing)
        if salt or begin < len(self._salts):
            self._salts.extend([""] * (end - len(self._salts)))
            self._salts[begin:end] = [salt] * len(tokens)
        self.tokens[begin:end] = tokens
        self._index(begin, begin + start, end, _salt_hash(salt))
        self._starts.update(dict.fromkeys(contexts, begin + start))
        self._entries.append(_Entry(begin, end, contexts, noise, now_s))
        return True

    def expire(self, before_s: float) -> None:
        while self._entries and self._entries[0].stored_s < before_s:
            self._evict_oldest()

    def has_noise(self, noise: bytes, salt: str = "") -> bool:
        """Whether any stored completion was sampled with this noise."""
        return self._noises[salt.encode() + noise] > 0

    def completion_start(self, contexts: Sequence[bytes], salt: str = "") -> int:
        """Return the position of the completion of the longest known context, or 0."""
        return next((position for context in _salted(contexts, salt) if (position := self._starts.get(context))), 0)

    def find(self, suffix: Suffix, salt: str = "") -> set[int]:
        """Return the positions that are worth comparing. Some do not match: hashes collide, and the ring moves on."""
        found: set[int] = set()
        salt_hash = _salt_hash(salt)
        tokens, lasts = self.tokens, tuple(suffix.tokens[-NGRAM_SIZES[0] :])
        for n, previous in zip(NGRAM_SIZES, self._previous, strict=True):
            position = self._latest[(hash(lasts[-n:]) ^ salt_hash) & self._mask]
            for _ in range(MAX_CANDIDATES):
                if not position:
                    break
                if tokens[position - 1] == lasts[-1] and self._salt_at(position - 1) == salt:
                    found.add(position)
                    if len(found) == MAX_CANDIDATES:
                        return found
                position = previous[position]
        return found

    def following(self, position: int, count: int, salt: str = "") -> bytes:
        """Return up to ``count`` packed tokens from ``position``, stopping at the end of the completion."""
        if self._salt_at(position) != salt:
            return b""
        return until_boundary(self.tokens[position : position + count].tobytes())

    def _salt_at(self, index: int) -> str:
        return self._salts[index] if index < len(self._salts) else ""

    def _allocate(self, count: int) -> int:
        """Return a start position for ``count`` tokens and a boundary, evicting whatever overlaps."""
        begin = self._next
        if begin + count >= self._capacity:
            while self._entries and self._entries[0].start >= begin:  # the ring's tail holds the oldest entries
                self._evict_oldest()
            begin = _FIRST
        while self._entries and begin <= self._entries[0].start <= begin + count:
            self._evict_oldest()
        return begin

    def _evict_oldest(self) -> None:
        old = self._entries.popleft()
        self.tokens[old.start : old.end] = array("I", [BOUNDARY]) * (old.end - old.start)
        for context in old.contexts:
            if old.start <= self._starts.get(context, 0) < old.end:
                del self._starts[context]
        self._noises[old.noise] -= 1
        if not self._noises[old.noise]:
            del self._noises[old.noise]

    def _index(self, begin: int, start: int, end: int, salt_hash: int) -> None:
        """Link the positions from ``start``, where the prompt's tail ends."""
        latest = self._latest
        for n, previous in zip(NGRAM_SIZES, self._previous, strict=True):
            first = max(start, begin + n)
            ngrams = zip(*(self.tokens[first - n + offset : end] for offset in range(n)), strict=False)
            for position, ngram in zip(range(first, end), ngrams, strict=False):
                slot = (hash(ngram) ^ salt_hash) & self._mask
                previous[position] = latest[slot]
                latest[slot] = position


def _salted(contexts: Sequence[bytes], salt: str) -> tuple[bytes, ...]:
    return tuple(salt.encode() + context for context in contexts)


def _salt_hash(salt: str) -> int:
    """Give each salt its own hash chains, so that another's copies of a text do not use up a search's candidates."""
    return zlib.crc32(salt.encode())
