"""Prefix-aware routing: estimates which verifiers have a prompt's prefix in their prefix cache.

The router remembers where it placed each prefix, keyed by a hash chained over blocks of the prompt, and shares this
with other routers through ``router.placements``. Evictions are not tracked: a wrong guess only costs the prefill that
any other verifier would also have needed.
"""

from __future__ import annotations

import hashlib
import struct
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import takewhile

from paceline.router.rounds.workers import NO_CACHED_TOKENS

HASH_BLOCK_TOKENS = 64
MAX_PREFIXES = 65_536
MAX_VERIFIERS_PER_PREFIX = 4


@lru_cache(maxsize=8)  # the choices of a request share their prompt
def prefix_hashes(cache_scope: str, prompt: tuple[int, ...]) -> tuple[bytes, ...]:
    """Return a hash for each whole-block prefix of the prompt, shortest first, salted with the cache scope."""
    key, hashes = cache_scope.encode(), []
    for start in range(0, len(prompt) - HASH_BLOCK_TOKENS + 1, HASH_BLOCK_TOKENS):
        block = struct.pack(f"<{HASH_BLOCK_TOKENS}I", *prompt[start : start + HASH_BLOCK_TOKENS])
        key = hashlib.blake2b(block, key=hashlib.blake2b(key, digest_size=32).digest(), digest_size=16).digest()
        hashes.append(key)
    return tuple(hashes)


@lru_cache(maxsize=1024)  # prefixes with the same verifiers share one tuple, to save memory
def _with_newest(addresses: tuple[str, ...], newest: str) -> tuple[str, ...]:
    return (*(address for address in addresses if address != newest), newest)[-MAX_VERIFIERS_PER_PREFIX:]


class Affinity:
    """An LRU map from prefix hash to the verifiers that recently received the prefix."""

    def __init__(self) -> None:
        self._verifiers: OrderedDict[bytes, tuple[str, ...]] = OrderedDict()  # addresses, newest last

    def record(self, keys: Sequence[bytes], address: str) -> None:
        """Record that a session with these prefix hashes was placed on a verifier."""
        for key in keys:
            self._verifiers[key] = _with_newest(self._verifiers.get(key, ()), address)
            self._verifiers.move_to_end(key)
        while len(self._verifiers) > MAX_PREFIXES:
            self._verifiers.popitem(last=False)

    def cached_tokens(self, keys: Sequence[bytes], remote: Mapping[str, int] = NO_CACHED_TOKENS) -> dict[str, int]:
        """Estimate the cached prefix length on each verifier, merged with other routers' estimates in ``remote``."""
        lengths: dict[str, int] = {}
        for count, key in enumerate(takewhile(self._verifiers.__contains__, keys), 1):
            lengths |= dict.fromkeys(self._verifiers[key], count * HASH_BLOCK_TOKENS)
        return lengths | {address: tokens for address, tokens in remote.items() if tokens > lengths.get(address, 0)}
