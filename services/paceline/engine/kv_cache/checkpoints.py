"""Allocates the slots of checkpoints, shares them by prefix and evicts them. Holds no tensors.

A *checkpoint* is what the layers without a full KV cache need in order to continue after a KV page. It consists of
slots, each stored under the hash of a page:

- for recurrent layers, one slot with their state at the end of that page;
- for sliding-window layers, a slot for each page of the window. Checkpoints whose windows overlap share slots.

A slot is *held* by sessions, *pinned* by checkpoints, or else reusable. Used slots are reused before new ones, so that
memory is touched only as it is needed.

The checkpoint that saves the fewest tokens is evicted first. As in GreedyDual (Young, 1994), a clock adds to the worth
of recent ones. Ours counts the tokens that were computed again for lack of a checkpoint. Unrelated requests therefore
age nothing, and an abandoned checkpoint leaves once it has cost others as much as it would save.

Steps allocate slots in the engine's thread, so all methods are thread-safe.
"""

import math
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from paceline.engine.kv_cache.prefix import PrefixIndex
from paceline.engine.kv_cache.sizes import PAGE

SHARED_USES = 2  # a conversation's next turn is one use, so more mean that requests branch here
MAX_COUNTED_USES = 4  # so that a prompt that was once popular does not stay for ever
SUPERSEDED_WEIGHT = 1 / 16  # the assumed chance that a conversation returns to before its latest prompt


@dataclass(slots=True)
class _Checkpoint:
    hashes: Sequence[bytes]  # of its slots
    is_temporary: bool = True
    saved_tokens: float = 0
    uses: int = 0
    touched_at: int = 0

    @property
    def priority(self) -> float:
        weight = min(max(1, self.uses), MAX_COUNTED_USES)
        return self.touched_at + weight * self.saved_tokens


class CheckpointPool:
    """A checkpoint has ``span`` slots, or fewer near the start. A ``prefix`` is the hashes of all pages up to one."""

    def __init__(self, slots: range, span: int = 1) -> None:
        self.slots = slots
        self.span = span
        self._untouched = list(reversed(slots))
        self._free: list[int] = []
        self._index = PrefixIndex()
        self._holds: Counter[int] = Counter()
        self._pins: Counter[bytes] = Counter()
        self._checkpoints: dict[bytes, _Checkpoint] = {}  # by the hash of their last page
        self._expected: set[bytes] = set()  # checkpoints that are loaded for a waiting session
        self._clock = 0
        self._lock = threading.Lock()

    def slot_of(self, page_hash: bytes) -> int | None:
        """Only the engine's thread allocates slots, so there the answer stays valid until it does."""
        with self._lock:
            return self._index.get(page_hash)

    def is_kept(self, page_hash: bytes) -> bool:
        return page_hash in self._checkpoints

    def hashes_at(self, prefix: Sequence[bytes], num_pages: int) -> Sequence[bytes]:
        """Return the hashes of the slots that are needed to continue after ``num_pages``."""
        return prefix[max(0, num_pages - self.span) : num_pages]

    def count_resumable(self, prefix: Sequence[bytes]) -> int:
        """Count the pages up to the last one after which a session can continue."""
        with self._lock:
            return self._count_resumable(prefix)

    def acquire(self, prefix: Sequence[bytes]) -> tuple[int, list[int]]:
        """Return ``count_resumable`` and the slots at that page, which are then held."""
        with self._lock:
            num_pages = self._count_resumable(prefix)
            slots = self._index.lookup(self.hashes_at(prefix, num_pages))
            self._holds.update(slots)
            for slot in slots:
                self._index.mark_held(slot)
            return num_pages, slots

    def allocate(self, worth: float = math.inf, *, spares_best: bool = False) -> int | None:
        """Hold a slot for writing, or return None.

        Args:
            worth: checkpoints that save more tokens than this are not evicted.
            spares_best: the best checkpoint is not evicted either.
        """
        with self._lock:
            victims = self._victims(worth, spares_best=spares_best)
            while (slot := self._take_reusable()) is None:
                if (victim := next(victims, None)) is None:
                    return None
                self._drop(victim)
            self._holds[slot] = 1
            return slot

    def release(self, slots: Iterable[int]) -> None:
        with self._lock:
            for slot in slots:
                self._holds[slot] -= 1
                self._reclaim(slot)

    def publish(self, hashes: Sequence[bytes], slots: Sequence[int]) -> None:
        """Share held slots, except where another has the hash. They must still be released."""
        with self._lock:
            for page_hash, slot in zip(hashes, slots, strict=True):
                if slot not in self._index:
                    self._index.add(page_hash, slot)

    def keep(self, prefix: Sequence[bytes], *, in_prompt: bool, temporary: bool, branch: int = 0) -> None:
        """Pin the checkpoint at the end of a prefix.

        The next turn repeats a prompt, so a checkpoint there takes over the worth of the conversation's earlier ones.
        It may not repeat an answer, so a checkpoint there is worth only the tokens since the previous one.
        The one after ``branch`` pages keeps its worth, until the next request shows whether it is shared.
        """
        with self._lock:
            if in_prompt:
                self._supersede_earlier(prefix, branch)
                start = self._last_shared(prefix)
            else:
                start = next((num_pages for num_pages, _ in self._earlier(prefix)), 0)
            self._touch(prefix, start).is_temporary &= temporary

    def record_use(self, prefix: Sequence[bytes]) -> None:
        """Pin the checkpoint at the end of a prefix, from which a request continues."""
        with self._lock:
            checkpoint = self._touch(prefix, self._last_shared(prefix))
            checkpoint.is_temporary = False
            checkpoint.uses += 1
            self._expected.discard(prefix[-1])

    def record_miss(self, num_pages: int) -> None:
        """Age all checkpoints by cached pages that are computed again."""
        with self._lock:
            self._clock += num_pages * PAGE
            self._expected.clear()  # their sessions may have been cancelled

    def expect(self, prefix: Sequence[bytes]) -> None:
        """Pin a checkpoint whose slots are about to be loaded. Until it is used, it is evicted last."""
        with self._lock:
            self._touch(prefix, self._last_shared(prefix)).is_temporary = False
            self._expected.add(prefix[-1])

    def drop(self, page_hash: bytes, *, only_temporary: bool = False) -> None:
        """Unpin the checkpoint after a page, if there is one."""
        with self._lock:
            checkpoint = self._checkpoints.get(page_hash)
            if checkpoint is not None and (checkpoint.is_temporary or not only_temporary):
                self._drop(page_hash)

    def discard(self, page_hash: bytes) -> None:
        """Like ``drop``, and also stop sharing the page's slot, whose content may be wrong."""
        self.drop(page_hash)
        with self._lock:
            if (slot := self._index.get(page_hash)) is not None:
                self._index.forget(slot)
                self._reclaim(slot)

    def check_integrity(self, held: Sequence[int]) -> None:
        """Assert that every slot is reusable, pinned, or held as often as it is in ``held``."""
        self._index.check_integrity()
        assert +self._holds == Counter(held), (self._holds, held)
        pins = Counter(page_hash for checkpoint in self._checkpoints.values() for page_hash in checkpoint.hashes)
        assert dict(self._pins) == dict(pins), "pins are counted wrongly"
        assert self._expected <= self._checkpoints.keys()
        pinned = {slot for slot in self.slots if self._index.hash_of(slot) in pins}
        idle = list(filter(self._index.is_idle, self.slots))
        counted = [*self._untouched, *self._free, *idle, *pinned.union(held)]
        assert sorted(counted) == list(self.slots), (self._free, idle, pinned, held)
        assert not any(slot in self._index for slot in self._free), "a free slot is published"

    def _count_resumable(self, prefix: Sequence[bytes]) -> int:
        num_pages = len(prefix)
        while True:
            needed = self.hashes_at(prefix, num_pages)
            num_found = len(self._index.lookup(needed))
            if num_found == len(needed):
                return num_pages
            num_pages -= len(needed) - num_found  # every position in between needs the missing slot too

    def _take_reusable(self) -> int | None:
        if self._free:
            return self._free.pop()
        if self._index.idle:
            return self._index.evict()[0]
        return self._untouched.pop() if self._untouched else None

    def _reclaim(self, slot: int) -> None:
        if self._holds[slot]:
            return
        page_hash = self._index.hash_of(slot)
        if page_hash is None:
            self._free.append(slot)
        elif page_hash not in self._pins:
            self._index.mark_idle(slot)

    def _victims(self, worth: float, *, spares_best: bool) -> Iterator[bytes]:
        ranked = sorted(self._checkpoints.items(), key=lambda item: (item[0] in self._expected, item[1].priority))
        for page_hash, checkpoint in ranked[:-1] if spares_best else ranked:
            if checkpoint.priority > self._clock + worth:
                return
            slots = map(self._index.get, checkpoint.hashes)
            if any(slot is not None and not self._holds[slot] for slot in slots):  # or nothing would become free
                yield page_hash

    def _touch(self, prefix: Sequence[bytes], start: int) -> _Checkpoint:
        """Create or refresh the checkpoint of a prefix, which saves the pages from ``start`` on."""
        checkpoint = self._checkpoints.get(prefix[-1])
        if checkpoint is None:
            checkpoint = self._checkpoints[prefix[-1]] = _Checkpoint(prefix[-self.span :])
            self._pins.update(checkpoint.hashes)
            for slot in map(self._index.get, checkpoint.hashes):
                if slot is not None:
                    self._index.mark_held(slot)
        checkpoint.saved_tokens = max(checkpoint.saved_tokens, (len(prefix) - start) * PAGE)
        checkpoint.touched_at = self._clock
        return checkpoint

    def _drop(self, last_hash: bytes) -> None:
        self._expected.discard(last_hash)
        for page_hash in self._checkpoints.pop(last_hash).hashes:
            self._pins[page_hash] -= 1
            if self._pins[page_hash]:
                continue
            del self._pins[page_hash]
            if (slot := self._index.get(page_hash)) is not None:
                self._reclaim(slot)

    def _earlier(self, prefix: Sequence[bytes]) -> Iterator[tuple[int, _Checkpoint]]:
        """Yield the checkpoints before the end of a prefix with their numbers of pages, the nearest first."""
        for num_pages in range(len(prefix) - 1, 0, -1):
            if (checkpoint := self._checkpoints.get(prefix[num_pages - 1])) is not None:
                yield num_pages, checkpoint

    def _last_shared(self, prefix: Sequence[bytes]) -> int:
        return next((num_pages for num_pages, other in self._earlier(prefix) if other.uses >= SHARED_USES), 0)

    def _supersede_earlier(self, prefix: Sequence[bytes], branch: int) -> None:
        start = 0
        for num_pages, checkpoint in reversed(list(self._earlier(prefix))):
            if checkpoint.uses < SHARED_USES and num_pages != branch:
                checkpoint.saved_tokens = SUPERSEDED_WEIGHT * (num_pages - start) * PAGE
            start = num_pages
