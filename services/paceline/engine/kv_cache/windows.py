"""The page tables of the sliding-window layers, which keep only their window. Holds no tensors.

These layers have pages of their own, the slots of a ``CheckpointPool``. A step allocates those that it writes. A page
is released once the session has published a whole window after it, so any unpublished token can be rolled back.
A checkpoint copies nothing: it pins the pages of a window.

A step must not run out of pages, so each session is promised a quota when it reserves its positions.
"""

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from paceline.engine.kv_cache.checkpoint_schedule import CheckpointSchedule
from paceline.engine.kv_cache.checkpoints import CheckpointPool
from paceline.engine.kv_cache.sizes import MAX_DRAFTS, PAGE, count_pages

# Another question of up to this length about the same document, or after the same system prompt, is a cache hit.
MARGIN_PAGES = 512 // PAGE
_UNPUBLISHED_PAGES = 2 + count_pages(1 + MAX_DRAFTS)  # a round, and a partly filled page at either end
_UNPUBLISHED_STEPS = 2  # a follow-up step starts before the previous one is published


class WindowLimits(NamedTuple):
    window_tokens: int  # including the row itself
    step_tokens: int  # the most rows of a step

    @property
    def span(self) -> int:
        """The pages that the first row of the next page reads."""
        return max(1, count_pages(self.window_tokens - 1))

    @property
    def quota(self) -> int:
        """The most pages of a session between its prefill chunks."""
        return self.span + _UNPUBLISHED_PAGES

    @property
    def chunk_pages(self) -> int:
        """The most pages of all sessions together beyond their quotas."""
        return _UNPUBLISHED_STEPS * count_pages(self.step_tokens)

    def pages_for(self, num_long_sessions: int) -> int:
        return num_long_sessions * self.quota + self.chunk_pages


class WindowCapacity(NamedTuple):
    pages: int
    limits: WindowLimits
    interval_pages: int  # between the regular checkpoints


@dataclass(slots=True)
class _Session:
    schedule: CheckpointSchedule | None  # None if it never publishes, and so keeps all its pages
    pages: list[int] = field(default_factory=list)  # by index, as its KV pages; released ones are page 0
    num_published: int = 0
    num_reserved: int = 0
    quota: int = 0


class WindowTable:
    """The methods follow those of ``BlockTable``, which calls them."""

    def __init__(self, capacity: WindowCapacity) -> None:
        self.capacity = capacity
        self.checkpoints = CheckpointPool(range(1, capacity.pages + 1), capacity.limits.span)
        self._sessions: dict[str, _Session] = {}
        self._total_reserved = 0
        self._total_quota = 0
        self._new_pages: list[int] = []
        self._lock = threading.Lock()  # a session is published while its next step runs

    def pages(self, session_id: str) -> list[int]:
        return self._sessions[session_id].pages

    def take_new_pages(self) -> list[int]:
        """Return the pages that ``begin`` has allocated since the last call. Their content is undefined."""
        pages, self._new_pages = self._new_pages, []
        return pages

    def reserve(self, session_id: str, num_pages: int) -> bool:
        """Grow a session, or start one that never publishes. Returns False and changes nothing if it does not fit."""
        session = self._sessions.get(session_id) or _Session(schedule=None)
        if num_pages <= session.num_reserved:
            return True
        quota = num_pages if session.schedule is None else min(num_pages, self.capacity.limits.quota)
        if not self._fits(num_pages - session.num_reserved, quota - session.quota):
            return False
        self._sessions[session_id] = session
        self._promise(session, num_pages, quota)
        return True

    def can_admit(self, num_pages: int, headroom_pages: int) -> bool:
        quota = min(num_pages, self.capacity.limits.quota)
        return self._fits(num_pages + headroom_pages, quota + headroom_pages)

    def admit(
        self, session_id: str, cached: Sequence[bytes], num_resumed: int, slots: Sequence[int], num_tokens: int
    ) -> None:
        """Start a session on a checkpoint that was acquired for it. ``reserve`` must follow."""
        schedule = CheckpointSchedule(
            self.checkpoints,
            cached,
            num_resumed,
            num_tokens=num_tokens,
            interval=self.capacity.interval_pages,
            margin=MARGIN_PAGES,
        )
        released = [0] * (num_resumed - len(slots))
        self._sessions[session_id] = _Session(schedule, [*released, *slots], num_resumed)

    def begin(self, session_id: str, end: int) -> None:
        """Allocate the pages for a step up to position ``end``."""
        pages = self._sessions[session_id].pages
        while len(pages) * PAGE < end:
            with self._lock:
                page = self.checkpoints.allocate()
                assert page is not None, f"{session_id}: the unpublished rows exceed {self.capacity.limits}"
                pages.append(page)
            self._new_pages.append(page)

    def publish(self, session_id: str, hashes: Sequence[bytes]) -> None:
        """Share the session's pages with these hashes, and release those that its window has passed."""
        session = self._sessions[session_id]
        if len(hashes) == session.num_published:
            return
        assert session.schedule is not None, session_id
        first_held = max(0, session.num_published - self.checkpoints.span)
        first_needed = max(0, len(hashes) - self.checkpoints.span)
        with self._lock:
            for position in session.schedule.due(session.num_published, len(hashes)):
                session.schedule.keep(hashes[:position])
            # Older pages too: another session's copy may have had their hash, and have been reused since.
            self.checkpoints.publish(hashes[first_held:], session.pages[first_held : len(hashes)])
            self.checkpoints.release(session.pages[first_held:first_needed])
            session.pages[first_held:first_needed] = [0] * (first_needed - first_held)
            session.num_published = len(hashes)

    def free(self, session_id: str) -> None:
        session = self._sessions.pop(session_id)
        self.checkpoints.release(filter(None, session.pages))
        self._promise(session, num_pages=0, quota=0)

    def check_integrity(self) -> None:
        sessions = self._sessions.values()
        assert self._total_reserved == sum(session.num_reserved for session in sessions)
        assert self._total_quota == sum(session.quota for session in sessions)
        assert self._fits(0, 0), "more pages are promised than exist"
        self.checkpoints.check_integrity([page for session in sessions for page in session.pages if page])

    def _fits(self, more_reserved: int, more_quota: int) -> bool:
        with_chunks = self._total_quota + more_quota + self.capacity.limits.chunk_pages
        return min(with_chunks, self._total_reserved + more_reserved) <= self.capacity.pages

    def _promise(self, session: _Session, num_pages: int, quota: int) -> None:
        self._total_reserved += num_pages - session.num_reserved
        self._total_quota += quota - session.quota
        session.num_reserved = num_pages
        session.quota = quota
