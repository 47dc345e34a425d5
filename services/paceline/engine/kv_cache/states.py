"""Decides which recurrent state a step reads, and where it writes the next one. Holds no tensors.

Unlike KV entries, a state cannot be truncated. A slot therefore holds the state after a session's committed tokens, and
a *log* of the layers' inputs for the drafts after them. The next step replays the accepted drafts from the log.

A step never writes the slot that it reads: each session has two, and alternates. So the latest step can be repeated or
replaced, even if it failed halfway.

On the way, a step copies the state to checkpoints, which let later requests reuse the KV pages before them.
"""

import math
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from paceline.engine.kv_cache.checkpoint_schedule import CheckpointSchedule
from paceline.engine.kv_cache.checkpoints import CheckpointPool
from paceline.engine.kv_cache.sizes import MAX_DRAFTS, PAGE

LOG_ROWS = MAX_DRAFTS
MAX_STOPS = 5  # per slice; as in kernels.h
MIN_REPORTED_TOKENS = 256  # a shorter prefix does not repay a whole state in the memory tier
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


@dataclass(slots=True)
class _Session:
    first_slot: int  # of its two
    versions: list[_Version]  # the newest last
    schedule: CheckpointSchedule | None  # None if it makes no checkpoints
    next_version: _Version | None = None  # that the running step writes
    planned: list[_Checkpoint] = field(default_factory=list)  # likewise
    unpublished: list[_Checkpoint] = field(default_factory=list)
    unreported: list[int] = field(default_factory=list)  # positions of lasting checkpoints


class StateTable:
    """The methods follow those of ``BlockTable``, which calls them."""

    def __init__(self, capacity: StateCapacity) -> None:
        self.capacity = capacity
        self.checkpoints = CheckpointPool(range(capacity.logged_slots, capacity.slots))
        self._free = list(reversed(range(1, capacity.logged_slots, 2)))
        self._sessions: dict[str, _Session] = {}
        self._lock = threading.Lock()  # a session is published while its next step runs

    def reserve(self, session_id: str, num_pages: int) -> bool:
        """Start a session that neither uses nor makes checkpoints, unless it exists. False if no state is free."""
        del num_pages  # a state has one size
        if session_id not in self._sessions and self._free:
            self._sessions[session_id] = _Session(self._free.pop(), [_Version(ZERO_SLOT, 0, 0)], None)
        return session_id in self._sessions

    def skip_to(self, session_id: str, position: int) -> None:
        """Pretend that a new session has a history, for synthetic steps."""
        self._sessions[session_id].versions = [_Version(ZERO_SLOT, position, position)]

    def can_admit(self, num_pages: int, headroom_pages: int) -> bool:
        del num_pages, headroom_pages
        return bool(self._free)

    def admit(
        self, session_id: str, cached: Sequence[bytes], num_resumed: int, slots: Sequence[int], num_tokens: int
    ) -> None:
        """Start a session on a checkpoint that was acquired for it."""
        version = _Version(slots[0] if slots else ZERO_SLOT, num_resumed * PAGE, num_resumed * PAGE)
        schedule = CheckpointSchedule(self.checkpoints, cached, num_resumed, num_tokens=num_tokens)
        self._sessions[session_id] = _Session(self._free.pop(), [version], schedule)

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
                assert session.schedule is not None, session_id
                position, slot = session.unpublished.pop(0)
                prefix = hashes[: position // PAGE]
                session.schedule.keep(prefix)
                self.checkpoints.publish(prefix[-1:], [slot])
                self.checkpoints.release([slot])
                if session.schedule.is_lasting(len(prefix)) and position >= MIN_REPORTED_TOKENS:
                    session.unreported.append(position)

    def take_new_checkpoints(self, session_id: str) -> list[int]:
        """Return the positions of the lasting checkpoints that a session has published since the last call."""
        with self._lock:
            if (session := self._sessions.get(session_id)) is None:
                return []
            positions, session.unreported = session.unreported, []
            return positions

    def free(self, session_id: str) -> None:
        with self._lock:
            session = self._sessions.pop(session_id)
            self.checkpoints.release(self._held_checkpoints(session))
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
        self.checkpoints.release(set(held).difference(self._held_checkpoints(session)))
        return source

    def _allocate_checkpoints(self, session: _Session, after: int, until: int) -> list[_Checkpoint]:
        schedule = session.schedule
        if schedule is None or until // PAGE == after // PAGE:
            return []
        checkpoints = []
        for num_pages in schedule.due(after // PAGE, until // PAGE):
            # A new conversation must get a place even beside longer ones, or its next turn would start from nothing.
            worth = math.inf if schedule.is_landmark(num_pages) else schedule.tokens_at_stake(num_pages)
            slot = self.checkpoints.allocate(worth, spares_best=True)
            if slot is not None:
                checkpoints.append(_Checkpoint(num_pages * PAGE, slot))
        return checkpoints

    def _held_checkpoints(self, session: _Session) -> list[int]:
        holders: list[_Checkpoint | _Version] = [*session.versions, *session.planned, *session.unpublished]
        return [holder.slot for holder in holders if holder.slot in self.checkpoints.slots]
