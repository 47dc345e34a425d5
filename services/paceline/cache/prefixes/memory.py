"""The host memory cache tier, directly below the engine. Every record that moves between tiers lives in its arena."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paceline.cache.prefixes.arena import Arena
from paceline.cache.prefixes.eviction import EvictionPolicy
from paceline.cache.prefixes.record import Link, Record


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
    record: Record
    owner: Owner


def _ignore_eviction(record: Record) -> None:
    """Do nothing."""


class MemoryTier:
    """Single-threaded. A record may be added before it is filled, and is found only afterwards.

    Attributes:
        evicted: called before a filled record is evicted.
    """

    def __init__(
        self, budget: int, arena: Arena | None = None, *, quota: Callable[[str], int | None] = lambda _: None
    ) -> None:
        """Hold up to ``budget`` bytes of records.

        Args:
            arena: must be larger than the budget. By default it is private.
            quota: returns an owner's limit in bytes, or None. Called once, at the owner's first record. An owner at its
                quota evicts its own records.
        """
        self.counts = MemoryCounts()
        self.owners: dict[str, Owner] = {}
        self.evicted: Callable[[Record], None] = _ignore_eviction
        self._arena = arena or Arena.private(budget)
        self._policy = EvictionPolicy(budget)
        self._quota = quota
        self._entries: dict[bytes, _Entry] = {}

    @property
    def budget(self) -> int:
        return self._policy.budget

    @property
    def size(self) -> int:
        """The memory that all records take, in bytes."""
        return self._policy.size

    def __contains__(self, key: bytes) -> bool:
        """Whether a record has been added, even if it is still being filled."""
        return key in self._entries

    def keys(self) -> Iterable[bytes]:
        """Return all keys in insertion order."""
        return self._entries.keys()

    def get(self, key: bytes) -> Record | None:
        """Return a filled record, without marking it as used."""
        entry = self._entries.get(key)
        return entry.record if entry is not None and entry.record.is_filled else None

    def use(self, keys: Sequence[bytes]) -> None:
        """Mark one owner's records as used. Unknown keys are ignored."""
        entry = next(filter(None, map(self._entries.get, keys)), None)
        for policy in entry.owner.policies if entry else ():
            policy.use(keys)

    def allocate(self, link: Link) -> Record | None:
        """Return an empty record that is not in the tier, or None while transfers hold all of the arena.

        It evicts only if they hold more than the arena has to spare, or if the free memory is fragmented.
        """
        while (record := self._arena.allocate(link.key, link.payload_bytes)) is None and self._entries:
            self._evict([self._policy.next_victim])
        return record

    def put(self, link: Link, record: Record, owner: str = "", *, is_reused: bool = False) -> bool:
        """Add a record and return whether its key is now present. All records of a chain must have the same owner.

        Insertion counts as a use, as does reinsertion after eviction. So call this when a block is computed, not when
        another tier evicts it.
        """
        key, size = link.key, len(record.pages)
        if key in self._entries:
            return True
        if owner not in self.owners:
            quota = self._quota(owner)
            self.owners[owner] = Owner((self._policy,) if quota is None else (EvictionPolicy(quota), self._policy))
        account = self.owners[owner]
        for policy in account.policies:
            removed = policy.admit(key, size, link.parent, is_reused=is_reused)
            self._evict([other for other in removed if other != key])
            if key not in policy:
                for owner_policy in account.policies:
                    owner_policy.remove(key)
                self.counts.refused += 1
                return False
        self._entries[key] = _Entry(record, account)
        account.bytes += size
        self.counts.kept += 1
        return True

    def delete(self, keys: Iterable[bytes]) -> None:
        """Remove records and their descendants."""
        for key in keys:
            self._remove(self._policy.remove(key))

    def discard(self, records: Iterable[Record]) -> None:
        """Like ``delete``, unless another record has taken a key since."""
        entries = ((record, self._entries.get(record.key)) for record in records)
        self.delete(record.key for record, entry in entries if entry is not None and entry.record is record)

    def _evict(self, keys: Sequence[bytes]) -> None:
        for record in filter(None, map(self.get, keys)):
            self.evicted(record)
        self._remove(keys)
        self.counts.evicted += len(keys)

    def _remove(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            record, owner = self._entries.pop(key)
            owner.bytes -= len(record.pages)
            for policy in owner.policies:
                policy.remove(key)
