"""Allocates KV pages to sessions, shares them by prefix and evicts them. Holds no tensors.

A page is in one of three states:

- *free*: its content is undefined.
- *held*: used by sessions or by a pending load. A page of committed tokens can be *published*, and then shared.
- *idle*: published but not held. It stays in the prefix cache until its space is needed.

A session writes only after its published pages, so sharing needs no copy-on-write. A *fork* also shares its parent's
unpublished pages, which neither may write until the fork is freed. Page 0 is never allocated and serves as padding in
page tables.

Recurrent layers (``states``) and sliding-window layers (``windows``) keep nothing in these pages. With either, a cached
prefix counts only up to a checkpoint.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from paceline.common.types.cache_salt import tenant_of
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.images import ImageSpan
from paceline.engine.kv_cache.prefix import PrefixIndex, hash_page
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.states import StateCapacity, StateTable
from paceline.engine.kv_cache.windows import WindowCapacity, WindowTable


def context_exceeded(max_len: int, context_length: int) -> InvalidRequest:
    return InvalidRequest(
        "max_tokens",
        expected=f"prompt and output within {context_length} tokens together",
        got=max_len,
        hint="ask for fewer tokens or send a shorter prompt",
    )


@dataclass(frozen=True, slots=True)
class KvRequest:
    """A session's request for KV cache space, when it starts or resumes after preemption."""

    session_id: str
    tokens: Sequence[int]  # prompt and committed output
    max_len: int  # positions to reserve; ``reserve`` can add more later
    cache_scope: str = ""  # the authenticated tenant and any cache salt; pages are shared only within it
    share: bool = True  # use the prefix cache; False if the prompt's logits are needed
    headroom: int = 0  # positions that must stay free for running sessions to grow into
    images: Sequence[ImageSpan] = ()  # ``tokens`` then come from ``with_image_digests``, as do those of ``publish``

    def __post_init__(self) -> None:
        assert 0 < len(self.tokens) <= self.max_len, (len(self.tokens), self.max_len)

    @property
    def tenant(self) -> str:
        return tenant_of(self.cache_scope)


class _Slice(Protocol):
    @property
    def session_id(self) -> str: ...
    @property
    def start(self) -> int: ...
    @property
    def end(self) -> int: ...
    @property
    def first_draft_position(self) -> int: ...


class _Plan(Protocol):
    """The part of ``interface.StepPlan`` that is needed here; that module imports this one."""

    @property
    def slices(self) -> Sequence[_Slice]: ...


@dataclass(slots=True)
class SessionPages:
    """One session's page table. Invariant: published <= length <= reserved <= capacity."""

    page_size: int
    pages: list[int] = field(default_factory=list)
    length: int = 0  # positions written and still valid
    reserved: int = 0  # positions the session may grow to
    salt: bytes = b""  # start of its hash chain; empty if it never shares
    hashes: list[bytes] = field(default_factory=list)  # of its published pages
    num_reported: int = 0  # leading pages that were cache hits or that ``Blocks.take_new`` has seen
    is_fork: bool = False

    @property
    def capacity(self) -> int:
        return len(self.pages) * self.page_size

    @property
    def published(self) -> int:
        """Number of leading positions that are read-only."""
        return len(self.hashes) * self.page_size


@dataclass(frozen=True, slots=True)
class Allocation:
    reused: int  # leading positions found in the prefix cache
    new_pages: list[int]  # their content is undefined


@dataclass(slots=True, eq=False)
class PendingPrefix:
    """The pages of a prefix that is being loaded from a cache tier."""

    hashes: list[bytes]
    pages: list[int]
    num_resident: int  # leading pages that were already in the engine


class BlockTable:
    """Allocates pages and validates step plans against them. Invariant: free + held + idle pages == total."""

    def __init__(
        self,
        kv_tokens: int,
        page_size: int = PAGE,
        states: StateCapacity | None = None,
        windows: WindowCapacity | None = None,
    ) -> None:
        assert states is None or windows is None
        self.page_size = page_size
        self.states = None if states is None else StateTable(states)
        self.windows = None if windows is None else WindowTable(windows)
        self.checkpointed = self.states or self.windows
        assert self.checkpointed is None or page_size == PAGE, page_size
        self.total = max(1, kv_tokens // self.page_size)
        self._free = list(range(self.total, 0, -1))  # page 0 is the zero page
        self._sessions: dict[str, SessionPages] = {}
        self._ref_counts = [0] * (self.total + 1)
        self._index = PrefixIndex()
        self._pending: list[PendingPrefix] = []
        self._missing_features: dict[int, frozenset[str]] = {}  # page -> segments that it was loaded without

    @property
    def tokens(self) -> int:
        return self.total * self.page_size

    @property
    def held_tokens(self) -> int:
        return self.tokens - self.free_tokens

    @property
    def free_tokens(self) -> int:
        """Positions on free and idle pages."""
        return (len(self._free) + self._index.idle) * self.page_size

    def reserve(self, session_id: str, max_len: int) -> list[int] | None:
        """Grow a session to ``max_len`` positions. Returns the new pages, or None if there are too few."""
        assert max_len > 0, max_len
        session = self._sessions.get(session_id)
        missing = self._num_pages(max_len) - (len(session.pages) if session else 0)
        if missing > len(self._free) + self._index.idle:
            return None
        if self.checkpointed is not None and not self.checkpointed.reserve(session_id, self._num_pages(max_len)):
            return None
        if session is None:
            session = self._sessions[session_id] = SessionPages(self.page_size)
        new_pages = [self._allocate_page() for _ in range(missing)]
        session.pages += new_pages
        session.reserved = max(session.reserved, max_len)
        return new_pages

    def admit(self, request: KvRequest, salt: bytes) -> Allocation | None:
        """Allocate pages for a new session, reusing its longest cached prefix.

        Returns None and changes nothing if the request and its headroom do not fit.
        """
        assert request.session_id not in self._sessions, request.session_id
        pages: list[int] = []
        hashes: list[bytes] = []
        if request.share:  # the last token is always computed, for its logits
            pages, hashes = self._index.match(salt, request.tokens[:-1], page=self.page_size)
        num_reused = self._claim(request, pages, hashes)
        if num_reused is None:
            return None
        del pages[num_reused:], hashes[num_reused:]
        self._hold(pages)
        new_pages = [self._allocate_page() for _ in range(self._num_pages(request.max_len) - num_reused)]
        length = len(pages) * self.page_size
        session = SessionPages(self.page_size, [*pages, *new_pages], length, request.max_len, salt, hashes, len(hashes))
        self._sessions[request.session_id] = session
        return Allocation(length, new_pages)

    def fork(self, parent_id: str, fork_id: str, length: int, max_len: int) -> list[int] | None:
        """Create a session that shares the full pages among its parent's first ``length`` positions.

        Returns its new pages, or None if there are too few. The caller copies a partly filled page into the first.
        """
        assert self.checkpointed is None, "only KV pages can be forked"
        parent = self.session_pages(parent_id)
        assert fork_id not in self._sessions, fork_id
        assert length <= parent.length, f"{parent_id}: forks at {length}, holds {parent.length}"
        assert length < max_len, (length, max_len)
        shared = parent.pages[: length // self.page_size]
        num_new = self._num_pages(max_len) - len(shared)
        if num_new > self._num_available(()):
            return None
        for page in shared:  # the parent holds them, so they are not idle
            self._ref_counts[page] += 1
        new_pages = [self._allocate_page() for _ in range(num_new)]
        self._sessions[fork_id] = SessionPages(self.page_size, [*shared, *new_pages], length, max_len, is_fork=True)
        return new_pages

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> int:
        """Add the full pages among the first ``length`` positions to the prefix cache. Returns how many are new."""
        session = self.session_pages(session_id)
        assert length <= session.length, f"{session_id}: publishes {length}, holds {session.length}"
        assert session.salt, f"{session_id} does not share"
        first = len(session.hashes)
        for index in range(first, length // self.page_size):
            parent = session.hashes[-1] if session.hashes else session.salt
            page_hash = hash_page(parent, tokens[index * self.page_size : (index + 1) * self.page_size])
            session.hashes.append(page_hash)
            if self.checkpointed is not None:
                self._free_idle_copy(page_hash)
            self._index.add(page_hash, session.pages[index])
        if self.checkpointed is not None:
            self.checkpointed.publish(session_id, session.hashes)
        return len(session.hashes) - first

    def free(self, session_id: str, *, keep: bool = True) -> None:
        """Release a session's pages, if it has any. Unless ``keep`` is set, they also leave the prefix cache."""
        session = self._sessions.pop(session_id, None)
        if session is None:
            return
        if not keep:
            for page in session.pages:
                self._index.forget(page)
        if self.checkpointed is not None:
            for page_hash in () if keep else session.hashes:
                self.checkpointed.checkpoints.discard(page_hash)
            self.checkpointed.free(session_id)
        self._release(session.pages)

    def count_resident(self, hashes: Sequence[bytes]) -> int:
        """Count the leading pages of a prefix that are in the prefix cache."""
        return len(self._index.lookup(hashes))

    def resident_pages(self, hashes: Sequence[bytes]) -> list[int]:
        """Return the pages with these hashes, up to the first that is not in the prefix cache."""
        return self._index.lookup(hashes)

    def begin_load(self, hashes: Sequence[bytes]) -> PendingPrefix | None:
        """Hold a prefix's resident pages and allocate the missing ones, until ``finish_load``.

        Returns None and changes nothing if no page is missing or they do not fit.
        """
        resident = self._index.lookup(hashes)
        num_missing = len(hashes) - len(resident)
        if not 0 < num_missing <= self._num_available(resident):
            return None
        self._hold(resident)
        pending = PendingPrefix(
            list(hashes), [*resident, *(self._allocate_page() for _ in range(num_missing))], len(resident)
        )
        self._pending.append(pending)
        return pending

    def finish_load(self, pending: PendingPrefix, num_valid: int) -> None:
        """Publish the first ``num_valid`` pages of the prefix and release all of them."""
        self._pending.remove(pending)
        for index in range(pending.num_resident, num_valid):
            self._index.add(pending.hashes[index], pending.pages[index])
        self._release(pending.pages)

    def mark_missing(self, pages: Sequence[int], segments: frozenset[str]) -> None:
        """Record that these pages were loaded without some feature segments."""
        self._missing_features |= dict.fromkeys(pages, segments)

    def missing_features(self, pages: Sequence[int]) -> frozenset[str]:
        """Return the feature segments that any of these pages lacks."""
        return frozenset[str]().union(*(self._missing_features.get(page, ()) for page in pages))

    def lacks(self, session_id: str, segment: str, start: int, end: int) -> bool:
        """Return whether any of a session's positions in [start, end) lacks a feature segment."""
        pages = self.session_pages(session_id).pages[start // self.page_size : self._num_pages(end)]
        return bool(self._missing_features) and segment in self.missing_features(pages)

    def __contains__(self, session_id: str) -> bool:
        return session_id in self._sessions

    def session_pages(self, session_id: str) -> SessionPages:
        assert session_id in self._sessions, f"session {session_id} was not reserved"
        return self._sessions[session_id]

    def slots(self, session_id: str, start: int, end: int) -> tuple[int, ...]:
        """Return the slot mapping (page * page_size + offset) of a session's positions in [start, end)."""
        session = self.session_pages(session_id)
        assert 0 <= start <= end <= session.capacity, (session_id, start, end, session.capacity)
        pages, size = session.pages, self.page_size
        return tuple(pages[position // size] * size + position % size for position in range(start, end))

    def begin(self, plan: _Plan) -> None:
        """Validate a plan and truncate each session to its slice's start, before the step overwrites anything."""
        assert plan.slices, "a step needs at least one slice"
        assert len({piece.session_id for piece in plan.slices}) == len(plan.slices), "a session appears twice"
        for piece in plan.slices:
            self.check_writable(piece.session_id, piece.start, piece.end)
        for piece in plan.slices:
            self.session_pages(piece.session_id).length = piece.start
            if self.states is not None:
                self.states.begin(piece.session_id, piece.start, piece.end, piece.first_draft_position)
            elif self.windows is not None:
                self.windows.begin(piece.session_id, piece.end)

    def check_writable(self, session_id: str, start: int, end: int) -> None:
        """Assert that a session may write its positions in [start, end)."""
        session = self.session_pages(session_id)
        assert start <= session.length, f"{session_id}: start {start}, holds {session.length}"
        assert end <= session.reserved, f"{session_id}: end {end}, reserved {session.reserved}"
        assert start >= session.published, f"{session_id}: start {start}, published {session.published}"
        assert self._ref_counts[session.pages[start // self.page_size]] == 1, (
            f"{session_id}: start {start} is shared by a fork"
        )

    def commit(self, plan: _Plan) -> None:
        """Extend each session by the positions that a successful step wrote."""
        for piece in plan.slices:
            self.session_pages(piece.session_id).length = piece.end
            if self.states is not None:
                self.states.commit(piece.session_id)

    def check_integrity(self) -> None:
        """Assert that every page is free, held or idle, and that shared pages are published and at equal indices."""
        self._index.check_integrity()
        if self.checkpointed is not None:
            self.checkpointed.check_integrity()
        holders: dict[int, list[tuple[str, int]]] = {}
        for session_id, session in self._sessions.items():
            assert session.published <= session.length <= session.reserved <= session.capacity, (session_id, session)
            for index, page in enumerate(session.pages):
                holders.setdefault(page, []).append((session_id, index))
        for pending in self._pending:
            for index, page in enumerate(pending.pages):
                holders.setdefault(page, []).append(("", index))
        for page, users in holders.items():
            assert len({index for _, index in users}) == 1, (page, users)
            owners = [(name, index) for name, index in users if not (name and self._sessions[name].is_fork)]
            shared = len(owners) <= 1 or all(
                not name or index < len(self._sessions[name].hashes) for name, index in owners
            )
            assert shared, f"page {page} is held by {users} and not published by all"
            assert not self._index.is_idle(page), f"page {page} is idle and held by {users}"
        assert {page: len(users) for page, users in holders.items()} == {
            page: count for page, count in enumerate(self._ref_counts) if count
        }, "holders are counted wrongly"
        idle = {page for page in range(1, self.total + 1) if self._index.is_idle(page)}
        free = set(self._free)
        terms = f"free {len(self._free)} + held {len(holders)} + idle {self._index.idle} != total {self.total}"
        assert len(self._free) + len(holders) + self._index.idle == self.total, terms
        assert free | holders.keys() | idle == set(range(1, self.total + 1)), terms
        assert not any(page in self._index for page in free), "a free page is published"

    def _claim(self, request: KvRequest, cached: Sequence[int], hashes: Sequence[bytes]) -> int | None:
        """Return how many cached pages a request reuses, or None if it does not fit. Starts its state or window."""
        num_pages = self._num_pages(request.max_len)
        headroom_pages = self._num_pages(request.headroom)

        def fits(reused: Sequence[int]) -> bool:
            return num_pages - len(reused) + headroom_pages <= self._num_available(reused)

        layers = self.checkpointed
        if layers is None:
            return len(cached) if fits(cached) else None
        if not layers.can_admit(num_pages, headroom_pages):
            return None
        num_reused, slots = layers.checkpoints.acquire(hashes)
        if not fits(cached[:num_reused]):
            layers.checkpoints.release(slots)
            return None
        layers.admit(request.session_id, hashes, num_reused, slots, len(request.tokens))
        layers.reserve(request.session_id, num_pages)
        return num_reused

    def _free_idle_copy(self, page_hash: bytes) -> None:
        """Pages after a checkpoint are computed again. Their old copies would be evicted early, and cut the prefix."""
        for page in filter(self._index.is_idle, self._index.lookup([page_hash])):
            self._index.forget(page)
            self._free.append(page)

    def _num_available(self, reused: Sequence[int]) -> int:
        """Count the pages that can be allocated while ``reused`` are held."""
        return len(self._free) + self._index.idle - sum(map(self._index.is_idle, reused))

    def _hold(self, pages: Sequence[int]) -> None:
        for page in pages:
            self._ref_counts[page] += 1
            self._index.mark_held(page)

    def _release(self, pages: Sequence[int]) -> None:
        for page in reversed(pages):  # evict the end of a prefix first: it is useless without the beginning
            self._ref_counts[page] -= 1
            if self._ref_counts[page] == 0:
                if page in self._index:
                    self._index.mark_idle(page)
                else:
                    self._free.append(page)

    def _allocate_page(self) -> int:
        page = self._free.pop() if self._free else self._evict_page()
        self._missing_features.pop(page, None)
        self._ref_counts[page] += 1
        return page

    def _evict_page(self) -> int:
        page, page_hash = self._index.evict()
        if self.checkpointed is not None:  # a checkpoint saves nothing without its pages
            self.checkpointed.checkpoints.drop(page_hash)
        return page

    def _num_pages(self, positions: int) -> int:
        return -(-positions // self.page_size)
