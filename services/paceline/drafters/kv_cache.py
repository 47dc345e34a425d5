"""Tracks a draft model's KV cache: rollback of rejected drafts, eviction, and prefix caching within a tenant."""

from collections import OrderedDict
from collections.abc import Callable, Collection
from dataclasses import dataclass

from paceline.drafters.interface import DraftSession
from paceline.engine.interface import PagedEngine
from paceline.engine.kv_cache.pages import KvRequest

RESERVE_TOKENS = 64  # reservations grow by multiples of this


@dataclass(slots=True)
class _Entry:
    session: DraftSession
    computed: list[int]  # tokens whose KV the engine holds, drafts included
    num_committed: int  # the prefix that matches committed text; it is shared and cannot be rolled back
    num_reserved: int
    num_final: int | None = None  # see ``prepare``

    def continues_as(self, session: DraftSession, base_len: int) -> bool:
        """Whether the shared part is still a proper prefix of the text, which a new lease may have changed."""
        count = self.num_committed
        if session is self.session:
            return count < base_len
        return (
            count < base_len
            and session.cache_scope == self.session.cache_scope
            and session.tokens[:count] == self.computed[:count]
        )


class DraftKvCache:
    """The sessions that hold KV pages in an engine.

    Args:
        reclaim: frees pages that are worth less than any session's, and returns whether there were any.
    """

    def __init__(self, engine: PagedEngine, reclaim: Callable[[], bool]) -> None:
        self._engine = engine
        self._reclaim = reclaim
        self._entries: OrderedDict[str, _Entry] = OrderedDict()  # least recently used first
        self._without_room: set[str] = set()  # sessions that reclaiming did not help, since pages were last freed

    def prepare(
        self,
        session: DraftSession,
        base_len: int,
        max_len: int,
        protected: Collection[str],
        num_final: int | None = None,
    ) -> list[int] | None:
        """Roll a session back to its text and reserve ``max_len`` positions, evicting any but the ``protected`` ones.

        Args:
            num_final: if given, the session's later tokens may still be replaced, so their pages are not shared.

        Returns:
            The tokens already computed, fewer than ``base_len``; the caller appends those it computes. None if the
            KV cache is full.
        """
        session_id = session.session_id
        # The last of these tokens is always computed, so only those before it can be in shared pages.
        lookup_len = base_len if num_final is None else min(base_len, num_final + 1)
        if session_id in self._entries and not self._entries[session_id].continues_as(session, lookup_len):
            self.release(session_id)
        if max_len > self._engine.info.kv_tokens:
            return None
        while (entry := self._reserve(session, lookup_len, max_len)) is None:
            if not self._make_room(session_id, protected):
                return None
        self._entries.move_to_end(session_id)
        entry.session, entry.num_final = session, num_final
        self._commit(entry, base_len - 1)
        return entry.computed

    def extend_text(self, session: DraftSession) -> None:
        """Adopt a longer copy of a prepared text, so that ``release`` keeps what was computed for it since."""
        entry = self._entries.get(session.session_id)
        if entry is not None and entry.continues_as(session, len(session.tokens)):
            entry.session = session

    def release(self, session_id: str) -> None:
        """Free a session's pages, leaving its text in the prefix cache for the next turn of the chat."""
        self._without_room.discard(session_id)
        entry = self._entries.pop(session_id, None)
        if entry is not None:
            self._commit(entry, len(entry.session.tokens))
            self._engine.free(session_id)
            self._without_room.clear()

    def discard(self, session_id: str) -> None:
        """Free a session's pages after a failed step, without adding them to the prefix cache."""
        self._entries.pop(session_id, None)
        self._engine.free(session_id, keep=False)
        self._without_room.clear()

    def _make_room(self, session_id: str, protected: Collection[str]) -> bool:
        """Free some pages, or return False. A session that cannot fit must not cost the others their trees again."""
        victim = next((other for other in self._entries if other not in protected), None)
        if victim is None and session_id in self._without_room:
            return False
        if self._reclaim():
            return True
        if victim is None:
            self._without_room.add(session_id)
            return False
        self.release(victim)
        return True

    def _reserve(self, session: DraftSession, base_len: int, max_len: int) -> _Entry | None:
        session_id = session.session_id
        entry = self._entries.get(session_id)
        rounded = min(-(-max_len // RESERVE_TOKENS) * RESERVE_TOKENS, self._engine.info.context_length)
        if entry is None:
            cached = self._engine.admit(KvRequest(session_id, session.tokens[:base_len], rounded, session.cache_scope))
            if cached is None:
                return None
            entry = self._entries[session_id] = _Entry(session, session.tokens[:cached], cached, rounded)
        elif max_len > entry.num_reserved:
            if not self._engine.reserve(session_id, rounded):
                return None
            entry.num_reserved = rounded
        return entry

    def _commit(self, entry: _Entry, limit: int) -> None:
        """Keep and publish the computed tokens that match the session's first ``limit``."""
        tokens = entry.session.tokens
        count = entry.num_committed
        end = min(len(entry.computed), limit)
        while count < end and entry.computed[count] == tokens[count]:
            count += 1
        entry.num_committed = count if entry.num_final is None else min(count, entry.num_final)
        del entry.computed[count:]
        self._engine.publish(entry.session.session_id, tokens, entry.num_committed)
