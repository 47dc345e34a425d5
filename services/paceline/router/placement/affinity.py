"""Prefix-aware routing: estimates which verifiers have a prompt's prefix in their prefix cache.

The router remembers where it placed each prefix, keyed by a hash chained over blocks of the prompt, and shares this
with other routers through ``router.affinity_index``. Evictions are not tracked: a wrong guess only costs the prefill
that any other verifier would also have needed.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import takewhile

from paceline.common.types.images import pack_for_hash
from paceline.common.types.prefix_memo import PrefixMemo
from paceline.common.types.table_sizes import AFFINITY_PREFIXES

HASH_BLOCK_TOKENS = 64
MAX_VERIFIERS_PER_PREFIX = 4
DENSE_BLOCKS = 32
SPARSE_STRIDE = 8
NO_CACHED_TOKENS: Mapping[str, int] = {}
_PREFIX_HASHES: PrefixMemo[bytes] = PrefixMemo()


@lru_cache(maxsize=8)  # the choices of a request share their prompt
def prefix_hashes(cache_scope: str, prompt: tuple[int, ...]) -> tuple[bytes, ...]:
    """Return a hash for each whole-block prefix of the prompt, shortest first, salted with the cache scope."""

    def hash_rest(known: Sequence[bytes]) -> Iterator[bytes]:
        key = known[-1] if known else cache_scope.encode()
        for start in range(len(known) * HASH_BLOCK_TOKENS, len(prompt) - HASH_BLOCK_TOKENS + 1, HASH_BLOCK_TOKENS):
            block = pack_for_hash(prompt[start : start + HASH_BLOCK_TOKENS])
            key = hashlib.blake2b(block, key=hashlib.blake2b(key, digest_size=32).digest(), digest_size=16).digest()
            yield key

    return tuple(_PREFIX_HASHES.derive(cache_scope.encode(), prompt, hash_rest, block_tokens=HASH_BLOCK_TOKENS))


@lru_cache(maxsize=1024)  # prefixes with the same verifiers share one tuple, to save memory
def _with_newest(addresses: tuple[str, ...], newest: str) -> tuple[str, ...]:
    return (*(address for address in addresses if address != newest), newest)[-MAX_VERIFIERS_PER_PREFIX:]


def _thinned(keys: Sequence[bytes]) -> list[bytes]:
    """Keep only every few hashes of a long prompt, or some hundred such prompts would displace all others."""
    return [*keys[:DENSE_BLOCKS], *keys[DENSE_BLOCKS + SPARSE_STRIDE - 1 :: SPARSE_STRIDE]]


class Affinity:
    """An LRU map from prefix hash to the verifiers that recently received the prefix."""

    def __init__(self, max_prefixes: int = AFFINITY_PREFIXES) -> None:
        self._max_prefixes = max_prefixes
        self._verifiers: OrderedDict[Hashable, tuple[str, ...]] = OrderedDict()  # addresses, newest last

    def record(self, keys: Sequence[bytes], address: str) -> None:
        """Record that a session with these prefix hashes was placed on a verifier."""
        self.record_blocks(_thinned(keys), address)

    def record_blocks(self, keys: Sequence[Hashable], address: str) -> None:
        for key in keys:
            self._verifiers[key] = _with_newest(self._verifiers.get(key, ()), address)
            self._verifiers.move_to_end(key)
        while len(self._verifiers) > self._max_prefixes:
            self._verifiers.popitem(last=False)

    def cached_tokens(self, keys: Sequence[bytes], remote: Mapping[str, int] = NO_CACHED_TOKENS) -> dict[str, int]:
        """Estimate the cached prefix length on each verifier, merged with other routers' estimates in ``remote``."""
        lengths: dict[str, int] = {}
        for address, count in self.cached_blocks(_thinned(keys)).items():
            num_skipped = max(0, count - DENSE_BLOCKS) * (SPARSE_STRIDE - 1)
            lengths[address] = (count + num_skipped) * HASH_BLOCK_TOKENS
        return lengths | {address: tokens for address, tokens in remote.items() if tokens > lengths.get(address, 0)}

    def cached_blocks(self, keys: Sequence[Hashable]) -> dict[str, int]:
        """Return how many of the leading keys each verifier has received."""
        counts: dict[str, int] = {}
        for count, key in enumerate(takewhile(self._verifiers.__contains__, keys), 1):
            counts |= dict.fromkeys(self._verifiers[key], count)
        return counts
