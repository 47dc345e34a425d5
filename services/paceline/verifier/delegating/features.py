"""Keeps context features in host memory, for an engine that returns them only with the step that computes them.

The engine computes nothing for a prefix cache hit. Full pages are therefore also cached here by prefix hash, for as
many positions as the engine's KV cache holds. If a page is not found, such as after a load from a cache tier, the
session has no features and is served by a drafter that needs none.
"""

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field

from paceline.engine.kv_cache.prefix import hash_page, make_salt
from paceline.engine.kv_cache.sizes import PAGE


@dataclass(slots=True)
class SessionFeatures:
    """One session's features, from position 0."""

    last_hash: bytes  # of the last full page, or the cache scope's salt
    pages: list[bytes] = field(default_factory=list)
    tail: bytearray = field(default_factory=bytearray)  # the rows after the full pages


class FeatureCache:
    """The features of one projector, at ``row_bytes`` per position."""

    def __init__(self, row_bytes: int, capacity_tokens: int) -> None:
        self._row_bytes = row_bytes
        self._page_bytes = PAGE * row_bytes
        self._max_pages = capacity_tokens // PAGE
        self._pages: OrderedDict[bytes, bytes] = OrderedDict()  # by prefix hash, least recently used first

    def new_session(self, cache_scope: str) -> SessionFeatures:
        return SessionFeatures(make_salt("", cache_scope, page=PAGE))

    def length(self, session: SessionFeatures) -> int:
        return len(session.pages) * PAGE + len(session.tail) // self._row_bytes

    def extend(self, session: SessionFeatures, tokens: Sequence[int], start: int, rows: memoryview) -> None:
        """Append the rows of committed positions from ``start``, unless earlier ones cannot be found."""
        while self.length(session) < start:
            page_hash = _next_hash(session, tokens)
            page = self._pages.get(page_hash)
            if page is None:
                return
            session.tail.clear()
            self._add_page(session, page_hash, page)
        session.tail += rows[(self.length(session) - start) * self._row_bytes :]
        while len(session.tail) >= self._page_bytes:
            page = bytes(session.tail[: self._page_bytes])
            del session.tail[: self._page_bytes]
            self._add_page(session, _next_hash(session, tokens), page)

    def read(self, session: SessionFeatures, start: int, end: int) -> bytes | None:
        """Return the rows of positions [start, end), or None if the session lacks any."""
        if end > self.length(session):
            return None
        first = start // PAGE
        tail = [bytes(session.tail)] if end > len(session.pages) * PAGE else []
        data = b"".join([*session.pages[first : -(-end // PAGE)], *tail])
        return data[(start - first * PAGE) * self._row_bytes : (end - first * PAGE) * self._row_bytes]

    def _add_page(self, session: SessionFeatures, page_hash: bytes, page: bytes) -> None:
        session.pages.append(self._pages.setdefault(page_hash, page))
        session.last_hash = page_hash
        self._pages.move_to_end(page_hash)
        if len(self._pages) > self._max_pages:
            self._pages.popitem(last=False)


def _next_hash(session: SessionFeatures, tokens: Sequence[int]) -> bytes:
    start = len(session.pages) * PAGE
    return hash_page(session.last_hash, tokens[start : start + PAGE])
