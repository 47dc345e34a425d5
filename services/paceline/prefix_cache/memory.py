"""The host memory cache tier, directly below the engine."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paceline.prefix_cache.blocks import Buffer, Record, record_nbytes
from paceline.prefix_cache.eviction import EvictionPolicy


@dataclass(slots=True)
class MemoryCounts:
    """Cumulative record counters. The field names are reported in status output and metrics."""

    kept: int = 0
    refused: int = 0  # too large, or the parent block is absent
    evicted: int = 0
    hits: int = 0
    misses: int = 0


@dataclass(slots=True)
class Owner:
    """One tenant's share of the tier."""

    policies: tuple[EvictionPolicy, ...]  # the policy for its quota, if any, then the tier's
    bytes: int = 0


class _Entry(NamedTuple):
    record: Buffer
    parent: bytes | None
    owner: Owner


EvictionCallback = Callable[[bytes, Buffer, bytes | None], None]
"""Called with the key, record and parent key of an evicted block."""


def _ignore_eviction(key: bytes, record: Buffer, parent: bytes | None) -> None:
    """Do nothing."""


class MemoryTier:
    """A synchronous, single-threaded counterpart of ``Store``.

    A record in several buffers is copied once. A single buffer is adopted and must not change afterwards. Fetched
    records stay valid after eviction.

    Attributes:
        evicted: called before a record is evicted.
    """

    def __init__(self, budget: int, *, quota: Callable[[str], int | None] = lambda _: None) -> None:
        """Hold up to ``budget`` bytes of records.

        Args:
            quota: returns an owner's limit in bytes, or None. Called once, at the owner's first record. An owner at its
                quota evicts its own records.
        """
        self.counts = MemoryCounts()
        self.owners: dict[str, Owner] = {}
        self.evicted: EvictionCallback = _ignore_eviction
        self._policy = EvictionPolicy(budget)
        self._quota = quota
        self._records: dict[bytes, _Entry] = {}

    @property
    def budget(self) -> int:
        return self._policy.budget

    @property
    def size(self) -> int:
        """The total size of all records in bytes."""
        return self._policy.size

    def __contains__(self, key: bytes) -> bool:
        return key in self._records

    def keys(self) -> Iterable[bytes]:
        """Return all keys in insertion order."""
        return self._records.keys()

    def match_prefix(self, keys: Sequence[bytes]) -> int:
        """Return how many leading keys are present, without marking them as used."""
        return next((count for count, key in enumerate(keys) if key not in self._records), len(keys))

    def fetch(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        """Return the records in key order, with None for a miss."""
        entries = self.use(keys)
        misses = entries.count(None)
        self.counts.hits += len(entries) - misses
        self.counts.misses += misses
        return entries

    def use(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        """Like ``fetch``, but count neither hits nor misses: the caller already has the contents."""
        entries = [self._records.get(key) for key in keys]
        for policy in {policy for entry in entries if entry is not None for policy in entry.owner.policies}:
            policy.use(keys)
        return [None if entry is None else entry.record for entry in entries]

    def put(self, key: bytes, record: Record, parent: bytes | None, *, owner: str = "") -> bool:
        """Store a record and return whether it is now present. All blocks of a chain must have the same owner.

        Insertion counts as a use, as does reinsertion after eviction. So call this when a block is computed, not when
        another tier evicts it.
        """
        if key in self._records:
            return True
        if owner not in self.owners:
            quota = self._quota(owner)
            self.owners[owner] = Owner((self._policy,) if quota is None else (EvictionPolicy(quota), self._policy))
        account, size = self.owners[owner], record_nbytes(record)
        for policy in account.policies:
            removed = policy.admit(key, size, parent)
            evicted = [other for other in removed if other != key]
            for other in evicted:
                self.evicted(other, self._records[other].record, self._records[other].parent)
            self._remove(evicted)
            self.counts.evicted += len(evicted)
            if key not in policy:
                for owner_policy in account.policies:
                    owner_policy.remove(key)
                self.counts.refused += 1
                return False
        self._records[key] = _Entry(record[0] if len(record) == 1 else b"".join(record), parent, account)
        account.bytes += size
        self.counts.kept += 1
        return True

    def delete(self, keys: Iterable[bytes]) -> None:
        """Remove records and their descendants."""
        for key in keys:
            self._remove(self._policy.remove(key))

    def _remove(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            record, _, owner = self._records.pop(key)
            owner.bytes -= len(record)
            for policy in owner.policies:
                policy.remove(key)
