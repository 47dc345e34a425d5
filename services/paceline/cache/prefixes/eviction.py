"""The eviction policy of a size-limited cache tier.

Blocks form trees, and a block is useful only with all its ancestors. Using a block therefore also uses its ancestors,
and a parent always ranks ahead of its children, so the eviction candidate is always a leaf.

Blocks start in the *probation* list, which is evicted first, and move to the *protected* list on reuse. When protected
blocks exceed their share of the budget, the least recently used returns to probation. Evicted keys stay in a *ghost*
list for a while and are readmitted as protected. So one-off prompts evict only each other, and a rarely repeated prompt
is protected from its second use.

This is a segmented LRU (Karedla et al., 1994) with the ghost list of 2Q (Johnson and Shasha, 1994), adapted to trees.
It is deterministic and uses no clock.
"""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field

PROTECTED_FRACTION = 0.9
"""The share of the budget for protected blocks. The rest gives new blocks time to be reused, as in 2Q."""
GHOST_BUDGET_FACTOR = 16
"""The ghost list covers evicted blocks totalling this multiple of the budget, at about 200 bytes per key."""


class EvictionPolicy:
    """Tracks block keys and sizes within ``budget`` bytes, never holding a block without its parent.

    The caller stores the contents and frees those whose keys are returned as evicted.
    """

    def __init__(self, budget: int) -> None:
        self.budget = budget
        self._blocks: dict[bytes, _Block] = {}
        self._protected = _LruList()
        self._probation = _LruList()
        self._ghosts: OrderedDict[bytes, int] = OrderedDict()  # sizes by key, oldest eviction first
        self._ghost_bytes = 0
        self._use_count = 0

    def __contains__(self, key: bytes) -> bool:
        return key in self._blocks

    def __len__(self) -> int:
        return len(self._blocks)

    @property
    def size(self) -> int:
        """The total size of all blocks in bytes."""
        return self._protected.size + self._probation.size

    @property
    def next_victim(self) -> bytes:
        """The key of the block that would be evicted next. There must be one."""
        return (self._probation if self._probation.size else self._protected).last.key

    def use(self, keys: Iterable[bytes]) -> None:
        """Mark blocks and their ancestors as used. Unknown keys are ignored."""
        self._use_count += 1
        for key in keys:
            block, path = self._blocks.get(key), []
            while block is not None and block.last_use != self._use_count:
                block.last_use = self._use_count
                path.append(block)
                block = block.parent
            for block in reversed(path):
                self._move(block, self._protected)
        self._demote_excess()

    def admit(self, key: bytes, size: int, parent: bytes | None, *, is_reused: bool = False) -> list[bytes]:
        """Insert a block, which counts as its first use unless ``is_reused``, and return the evicted keys.

        They include ``key`` itself if the block does not fit or its parent is absent. A block already present is left
        unchanged.
        """
        if key in self._blocks:
            return []
        if size > self.budget:
            return [key]
        was_ghost = self._pop_ghost(key)
        parent_block = None if parent is None else self._blocks.get(parent)
        if parent_block is None and parent is not None:
            self._add_ghost(key, size)  # its parent may be present next time
            return [key]
        block = self._blocks[key] = _Block(key, size, parent_block)
        if parent_block is not None:
            parent_block.children[key] = block
        protect = (was_ghost or is_reused) and (parent_block is None or parent_block.lru is self._protected)
        self._move(block, self._protected if protect else self._probation)
        self._demote_excess()
        evicted = []
        while self.size > self.budget:
            evicted.append(self._evict(self._probation.last))
        return evicted

    def remove(self, key: bytes) -> list[bytes]:
        """Remove a block and its descendants, and return their keys (none if it is absent)."""
        subtree = [self._blocks[key]] if key in self._blocks else []
        for block in subtree:
            subtree.extend(block.children.values())
        return [self._evict(block) for block in reversed(subtree)]

    def _move(self, block: _Block, lru: _LruList) -> None:
        """Move a block into a list: directly behind its parent if that is in the list, otherwise to the front."""
        if block.lru is not None:
            block.lru.unlink(block)
        lru.insert(block, behind=block.parent if block.parent is not None and block.parent.lru is lru else None)

    def _demote_excess(self) -> None:
        while self._protected.size > PROTECTED_FRACTION * self.budget:
            self._move(self._protected.last, self._probation)

    def _evict(self, block: _Block) -> bytes:
        assert not block.children, "children must be evicted before their parent"
        assert block.lru is not None
        block.lru.unlink(block)
        if block.parent is not None:
            del block.parent.children[block.key]
        del self._blocks[block.key]
        self._add_ghost(block.key, block.size)
        return block.key

    def _add_ghost(self, key: bytes, size: int) -> None:
        self._ghosts[key] = size
        self._ghost_bytes += size
        while self._ghost_bytes > GHOST_BUDGET_FACTOR * self.budget:
            self._ghost_bytes -= self._ghosts.popitem(last=False)[1]

    def _pop_ghost(self, key: bytes) -> bool:
        size = self._ghosts.pop(key, None)
        self._ghost_bytes -= size or 0
        return size is not None


@dataclass(slots=True, eq=False)
class _Block:
    key: bytes
    size: int
    parent: _Block | None
    children: dict[bytes, _Block] = field(default_factory=dict)
    last_use: int = 0  # sequence number of the last use
    lru: _LruList | None = None
    prev: _Block | None = None
    next: _Block | None = None


class _LruList:
    """A circular doubly linked list with a sentinel, most recently used block first."""

    def __init__(self) -> None:
        self.size = 0
        self._sentinel = _Block(b"", 0, None)
        self._sentinel.prev = self._sentinel.next = self._sentinel

    @property
    def last(self) -> _Block:
        """The least recently used block. The list must not be empty."""
        assert self._sentinel.prev is not None
        assert self._sentinel.prev is not self._sentinel
        return self._sentinel.prev

    def insert(self, block: _Block, *, behind: _Block | None) -> None:
        """Insert a block after ``behind``, or at the front if that is None."""
        before = behind or self._sentinel
        after = before.next
        assert after is not None
        block.lru, block.prev, block.next = self, before, after
        before.next = after.prev = block
        self.size += block.size

    def unlink(self, block: _Block) -> None:
        assert block.prev is not None
        assert block.next is not None
        block.prev.next, block.next.prev = block.next, block.prev
        block.lru = block.prev = block.next = None
        self.size -= block.size
