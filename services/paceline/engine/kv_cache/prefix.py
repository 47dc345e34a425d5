"""The prefix cache index: chained page hashes, and the pages stored under them.

A hash covers a page's tokens and all tokens before them, because its KV entries depend on both:

    hash 0 = SHA-256(salt ‖ tokens of page 0)        hash n = SHA-256(hash n-1 ‖ tokens of page n)

The salt contains the numerics class and the authenticated tenant (never a name that the caller supplies), so timing
cannot reveal how another tenant's prompts begin. A request's cache salt only narrows that scope.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import takewhile

from paceline.common.types.images import pack_for_hash
from paceline.common.types.prefix_memo import PrefixMemo

SCHEMA = 1  # increment when the meaning of a hash changes
_PAGE_HASHES: PrefixMemo[bytes] = PrefixMemo()


def make_salt(numerics_class: str, cache_scope: str, *, page: int) -> bytes:
    """Return the start of a scope's hash chains. ``page`` is the number of tokens per page."""
    return hashlib.sha256(repr((SCHEMA, numerics_class, page, cache_scope)).encode()).digest()


def hash_page(parent: bytes, tokens: Sequence[int]) -> bytes:
    """Hash a page of tokens. ``parent`` is the previous page's hash, or the salt."""
    return hashlib.sha256(parent + pack_for_hash(tokens)).digest()


def hash_pages(salt: bytes, tokens: Sequence[int], *, page: int) -> Iterator[bytes]:
    page_hash = salt
    for start in range(0, len(tokens) - page + 1, page):
        page_hash = hash_page(page_hash, tokens[start : start + page])
        yield page_hash


@lru_cache(maxsize=8)
def hash_prompt(salt: bytes, tokens: tuple[int, ...], page: int) -> tuple[bytes, ...]:
    """Return ``hash_pages``. Admission needs them for each choice of a request."""

    def hash_rest(known: Sequence[bytes]) -> Iterator[bytes]:
        return hash_pages(known[-1] if known else salt, tokens[page * len(known) :], page=page)

    return tuple(_PAGE_HASHES.derive(b"%d %b" % (page, salt), tokens, hash_rest, block_tokens=page))


class PrefixIndex:
    """A one-to-one map between hashes and pages, with LRU eviction of idle pages. Every idle page has a hash."""

    def __init__(self) -> None:
        self._pages: dict[bytes, int] = {}
        self._hashes: dict[int, bytes] = {}
        self._idle: OrderedDict[int, None] = OrderedDict()  # least recently used first

    def __contains__(self, page: int) -> bool:
        return page in self._hashes

    @property
    def idle(self) -> int:
        """Number of cached pages that are not held."""
        return len(self._idle)

    def get(self, page_hash: bytes) -> int | None:
        return self._pages.get(page_hash)

    def hash_of(self, page: int) -> bytes | None:
        return self._hashes.get(page)

    def is_idle(self, page: int) -> bool:
        return page in self._idle

    def match(self, salt: bytes, tokens: Sequence[int], *, page: int) -> tuple[list[int], list[bytes]]:
        """Return the pages and hashes of the longest cached prefix."""
        hashes = list(takewhile(self._pages.__contains__, hash_prompt(salt, tuple(tokens), page)))
        return self.lookup(hashes), hashes

    def lookup(self, hashes: Sequence[bytes]) -> list[int]:
        """Return the pages with these hashes, up to the first miss."""
        return [self._pages[page_hash] for page_hash in takewhile(self._pages.__contains__, hashes)]

    def add(self, page_hash: bytes, page: int) -> None:
        """Publish a held page, unless another page already has this hash."""
        assert page not in self._hashes, page
        if page_hash not in self._pages:
            self._pages[page_hash] = page
            self._hashes[page] = page_hash

    def forget(self, page: int) -> None:
        page_hash = self._hashes.pop(page, None)
        if page_hash is not None:
            del self._pages[page_hash]
            self._idle.pop(page, None)

    def mark_idle(self, page: int) -> None:
        assert page in self._hashes, page
        self._idle[page] = None

    def mark_held(self, page: int) -> None:
        self._idle.pop(page, None)

    def evict(self) -> tuple[int, bytes]:
        """Remove the least recently used idle page, which must exist. Returns it and its hash."""
        page = next(iter(self._idle))
        page_hash = self._hashes[page]
        self.forget(page)
        return page, page_hash

    def check_integrity(self) -> None:
        assert {page: key for key, page in self._pages.items()} == self._hashes, "pages and hashes do not match"
        assert self._idle.keys() <= self._hashes.keys(), "an idle page has no hash"
