"""Decides which recurrent state a step reads, and where it writes the next one. Holds no tensors.

Unlike KV entries, a state cannot be truncated. A slot therefore holds the state after a session's committed tokens, and
a *log* of the layers' inputs for the drafts after them. The next step replays the accepted drafts from the log.

A step never writes the slot that it reads: each session has two, and alternates. So the latest step can be repeated or
replaced, even if it failed halfway.

On the way, a step copies the state to checkpoints, which let later requests reuse the KV pages before them:

- shortly before the end of the prompt, because chat templates often rewrite its last tokens in the next turn;
- where the prompt leaves a cached one, if no checkpoint was there;
- every CHECKPOINT_TOKENS;
- at the latest full page. This one is temporary: the next replaces it.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from paceline.engine.kv_cache.checkpoints import CheckpointPool
from paceline.engine.kv_cache.sizes import PAGE

LOG_ROWS = 64  # the most drafts that a round can have
MAX_STOPS = 5  # per slice; as in kernels.h
CHECKPOINT_TOKENS = 2048
REWRITTEN_TOKENS = 8  # at the end of a prompt, such as the tag that opens the reasoning
ZERO_SLOT = 0  # the state before the first token, which is never written


class StateCapacity(NamedTuple):
    sessions: int
    checkpoints: int

    @property
    def logged_slots(self) -> int:
        """The zero slot and the sessions' slots, which precede the checkpoints'."""
        return 1 + 2 * self.sessions

    @property
    def slots(self) -> int:
        return self.logged_slots + self.checkpoints


class Stop(NamedTuple):
    """A slot that receives the state after some rows. Replayed rows count."""

    num_rows: int
    slot: int


class StateUpdate(NamedTuple):
    """What a step does for one slice."""

    source: int
    num_replayed: int  # rows of the source's log that precede the slice
    stops: tuple[Stop, ...]  # ascending; the last is the session's new state, whose log receives the remaining rows


@dataclass(slots=True)
class _Version:
    slot: int
    position: int  # of the state
    end: int  # of the log


class _Checkpoint(NamedTuple):
    position: int
    slot: int
    is_temporary: bool


@dataclass(slots=True)
class _Session:
    first_slot: int  # of its two
    versions: list[_Version]  # the newest last
    landmarks: tuple[int, ...] | None  # positions that get a checkpoint; None if it makes no checkpoints at all
    next_version: _Version | None = None  # that the running step writes
    planned: list[_Checkpoint] = field(default_factory=list)  # likewise
    unpublished: list[_Checkpoint] = field(default_factory=list)
    temporary_hash: bytes = b""
    unreported: list[bytes] = field(default_factory=list)  # hashes of lasting checkpoints


class StateTable:
    """The methods follow those of ``BlockTable``, which calls them."""

    def __init__(self, capacity: StateCapacity) -> None:
        self.capacity = capacity
        self.checkpoints = CheckpointPool(range(capacity.logged_slots, capacity.slots))
        self._free = list(reversed(range(1, capacity.logged_slots, 2)))
        self._sessions: dict[str, _Session] = {}
        self._lock = threading.Lock()  # a session is published while its next step runs

    @property
    def is_full(self) -> bool:
        return not self._free

    def open(self, session_id: str) -> None:
        """Start a session that neither uses nor makes checkpoints."""
        self._sessions[session_id] = _Session(self._free.pop(), [_Version(ZERO_SLOT, 0, 0)], None)

    def skip_to(self, session_id: str, position: int) -> None:
        """Pretend that a new session has a history, for synthetic steps."""
        self._sessions[session_id].versions = [_Version(ZERO_SLOT, position, position)]

    def admit(self, session_id: str, cached: Sequence[bytes], num_tokens: int) -> int:
        """Start a session at the last checkpoint within its cached pages. Returns the number of pages before it."""
        version = _Version(ZERO_SLOT, 0, 0)
        for count in range(len(cached), 0, -1):
            if (slot := self.checkpoints.acquire(cached[count - 1])) is not None:
                version = _Version(slot, count * PAGE, count * PAGE)
                break
        landmarks = (len(cached) * PAGE, (num_tokens - REWRITTEN_TOKENS) // PAGE * PAGE)
        self._sessions[session_id] = _Session(self._free.pop(), [version], landmarks)
        return version.position // PAGE

    def begin(self, session_id: str, start: int, end: int, committed: int) -> None:
        """Choose the slots for a step over positions [start, end). Tokens from ``committed`` on are drafts."""
        committed = max(min(committed, end), end - LOG_ROWS)
        with self._lock:
            session = self._sessions[session_id]
            source = self._rewind(session, start)
            slot = session.first_slot + (source.slot == session.first_slot)
            session.next_version = _Version(slot, committed, end)
            session.planned = self._allocate_checkpoints(session, source.position, committed)

    def update(self, session_id: str) -> StateUpdate:
        """Return what ``begin`` has planned."""
        session = self._sessions[session_id]
        assert session.next_version is not None, session_id
        (source,) = session.versions
        targets: list[_Checkpoint | _Version] = [*session.planned, session.next_version]
        stops = tuple(Stop(target.position - source.position, target.slot) for target in targets)
        return StateUpdate(source.slot, source.end - source.position, stops)

    def commit(self, session_id: str) -> None:
        with self._lock:
            session = self._sessions[session_id]
            assert session.next_version is not None, session_id
            session.versions.append(session.next_version)
            session.unpublished += session.planned
            session.next_version = None
            session.planned = []

    def publish(self, session_id: str, hashes: Sequence[bytes]) -> None:
        """Share the session's checkpoints within its published pages, which have these hashes."""
        with self._lock:
            session = self._sessions[session_id]
            while session.unpublished and session.unpublished[0].position <= len(hashes) * PAGE:
                position, slot, is_temporary = session.unpublished.pop(0)
                page_hash = hashes[position // PAGE - 1]
                self.checkpoints.forget(session.temporary_hash, only_temporary=True)
                self.checkpoints.publish(page_hash, slot, temporary=is_temporary)
                self.checkpoints.release(slot)
                if is_temporary:
                    session.temporary_hash = page_hash
                else:
                    session.unreported.append(page_hash)

    def take_new_checkpoints(self, session_id: str) -> list[bytes]:
        """Return the hashes of the lasting checkpoints that a session has published since the last call."""
        with self._lock:
            if (session := self._sessions.get(session_id)) is None:
                return []
            hashes, session.unreported = session.unreported, []
            return hashes

    def free(self, session_id: str, discarded: Sequence[bytes] = ()) -> None:
        """Release a session's slots, and forget the checkpoints with the ``discarded`` hashes."""
        for page_hash in discarded:
            self.checkpoints.forget(page_hash)
        with self._lock:
            session = self._sessions.pop(session_id)
            for slot in self._held_checkpoints(session):
                self.checkpoints.release(slot)
            self._free.append(session.first_slot)

    def check_integrity(self) -> None:
        sessions = self._sessions.values()
        first_slots = [*self._free, *(session.first_slot for session in sessions)]
        assert sorted(first_slots) == list(range(1, self.capacity.logged_slots, 2)), first_slots
        self.checkpoints.check_integrity([slot for session in sessions for slot in self._held_checkpoints(session)])

    def _rewind(self, session: _Session, start: int) -> _Version:
        """Keep only the version from which ``start`` can be reached, and return it."""
        reachable = [version for version in session.versions if version.position <= start <= version.end]
        assert reachable, f"a recurrent state cannot return to position {start} from {session.versions}"
        held = self._held_checkpoints(session)
        source = reachable[-1]
        source.end = start
        session.versions = [source]
        session.planned = []
        session.unpublished = [other for other in session.unpublished if other.position <= source.position]
        for slot in set(held).difference(self._held_checkpoints(session)):
            self.checkpoints.release(slot)
        return source

    def _allocate_checkpoints(self, session: _Session, after: int, until: int) -> list[_Checkpoint]:
        latest = until // PAGE * PAGE
        if session.landmarks is None or latest <= after:
            return []
        lasting = {*session.landmarks, until // CHECKPOINT_TOKENS * CHECKPOINT_TOKENS}
        positions = [position for position in sorted({*lasting, latest}) if after < position <= until]
        slots = {position: self.checkpoints.allocate() for position in positions}
        return [_Checkpoint(at, slot, at not in lasting) for at, slot in slots.items() if slot is not None]

    def _held_checkpoints(self, session: _Session) -> list[int]:
        holders: list[_Checkpoint | _Version] = [*session.versions, *session.planned, *session.unpublished]
        return [holder.slot for holder in holders if holder.slot in self.checkpoints.slots]
