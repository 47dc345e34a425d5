"""The draft worker without I/O, clock or threads: sessions, fencing, and which drafter runs what next.

    submit ──▶ waiting ──plan──▶ Batch ──run (another thread)──▶ Outcome ──complete──▶ answers

Each drafter has a lane of its own with at most one batch under way, so an n-gram lookup never waits for a model. All
methods but ``run`` are called from one thread. Times are seconds on any one monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from paceline.drafters.interface import (
    FEATURE_BYTES,
    Ask,
    Drafter,
    DraftSession,
    FeatureDrafter,
    Features,
    PrefillingDrafter,
    SharedDrafter,
)
from paceline.nouns.errors import InvalidRequest, Overloaded, StaleLease
from paceline.nouns.features import FeatureChunk, FeatureWant
from paceline.nouns.messages import (
    DraftResult,
    DraftTask,
    Fence,
    PrefixDigest,
    Proposal,
    Resync,
    ResyncReason,
    SessionOpen,
    Timing,
)
from paceline.nouns.params import SamplingParams
from paceline.rounds.pricing import Prices
from paceline.runtime.apart import apart

# Sessions -------------------------------------------------------------------------------------------------------------
# Fencing, an advisory copy of the tokens, and the round under way.


MICRO = 1e6


@dataclass(slots=True, eq=False)
class Waiting:
    """A task that waits for its drafter, or is being worked on."""

    held: HeldSession
    task: DraftTask
    router_id: str  # whom to answer: whoever asked last
    arrived_s: float
    max_tokens: int  # K after the worker's and the session's limits

    @property
    def deadline_s(self) -> float:
        """When the answer loses its use, on the clock that ``arrived_s`` was read from."""
        return self.arrived_s + self.task.deadline_us / MICRO if self.task.deadline_us else math.inf

    def ask(self, now: float) -> Ask:
        """What its drafter is asked."""
        fence, task = self.task.fence, self.task
        prices = Prices(task.token_us / MICRO, tuple(row_us / MICRO for row_us in task.rows_us or (task.row_us,)))
        return Ask(fence.session_id, fence.base_len, self.max_tokens, self.deadline_s - now, prices)

    def timing(self, started: float, ended: float, now: float) -> Timing:
        """Where its time went, if it was worked on from ``started`` to ``ended`` and is answered now."""
        return Timing(_micros(started - self.arrived_s), _micros(ended - started), _micros(now - self.arrived_s))


@dataclass(slots=True)
class Fed:
    """How far a session's context features have come."""

    count: int = 0  # leading positions taken in
    source: str = ""  # the stream they come by
    told: int = -1  # the position last asked for
    patient: bool = True  # whether asks wait for the last of them: not after one waited in vain
    forgotten: int = 0  # how often its drafter had no room for them any more
    silent: int = 0  # asks to come before they are wanted again


class HeldSession:
    """A session under one lease.

    Invariants: ``fence`` is that of the last round taken, None before the first; of ``waiting`` and ``answer`` exactly
    one is set after a round was taken, and none before.
    """

    def __init__(self, opening: SessionOpen, drafter: str, now_s: float) -> None:
        self.session = DraftSession.opened(opening, drafter)
        self.router_id = opening.router_id
        self.seen_s = now_s
        self.fence: Fence | None = None
        self.waiting: Waiting | None = None
        self.answer: DraftResult | None = None
        self.fed = Fed()
        self.failed = False  # its drafter broke on it: there are no more drafts under this lease
        self._opening = replace(opening, tokens=())
        self._opened = (len(opening.tokens), self.session.digest.value)

    @property
    def known_len(self) -> int:
        """Tokens held."""
        return len(self.session.tokens)

    @property
    def tokens_left(self) -> int:
        """Tokens the target may still commit."""
        return self.session.prompt_len + self.session.sampling.max_tokens - self.known_len

    def opened_by(self, opening: SessionOpen) -> bool:
        """Whether this is the very opening that made the session: a repeated call, to be answered as before."""
        same = replace(opening, tokens=()) == self._opening
        return same and (len(opening.tokens), PrefixDigest(opening.tokens).value) == self._opened

    def refusal(self, fence: Fence) -> Resync | None:
        """Why a round of this session cannot be taken, as far as its fence tells; None if it can."""
        if fence.lease_epoch < self.session.lease_epoch:
            return Resync(ResyncReason.STALE_LEASE, self.known_len)
        if fence.lease_epoch > self.session.lease_epoch:  # its opening never came here
            return Resync(ResyncReason.UNKNOWN_SESSION)
        if self.fence is None or fence.round_id > self.fence.round_id:
            return None
        # An equal id over another prefix is a used one.
        return None if fence == self.fence else Resync(ResyncReason.OLD_ROUND, self.known_len)

    def repeats(self, fence: Fence) -> bool:
        """Whether this round was taken already."""
        return fence == self.fence

    def append(self, task: DraftTask) -> bool:
        """Take in the task's committed tokens; False, and nothing changed, if they don't lead to the task's prefix."""
        known, base_len = self.known_len, task.fence.base_len
        overlap = known - task.append_from
        ends_at_base = task.append_from + len(task.appended) == base_len
        if overlap < 0 or base_len < known or not (ends_at_base or (base_len == known and not task.appended)):
            return False
        tokens = self.session.tokens
        if tuple(tokens[task.append_from : task.append_from + len(task.appended)]) != task.appended[:overlap]:
            return False
        new = task.appended[overlap:]
        if len(new) > self.tokens_left:
            return False
        self.session.digest.extend(new)
        if self.session.digest.value != task.fence.prefix_digest:
            self.session.digest = PrefixDigest(tokens)  # a digest cannot be cut back; this is rare
            return False
        tokens.extend(new)
        return True

    def end(self, append_from: int, appended: Sequence[int]) -> None:
        """Take in the last committed tokens, which no question followed, if they go on where it stands."""
        tokens, overlap = self.session.tokens, self.known_len - append_from
        fits = 0 <= overlap <= len(appended) <= overlap + self.tokens_left
        if fits and tokens[append_from:] == list(appended[:overlap]):
            self.session.digest.extend(appended[overlap:])
            tokens.extend(appended[overlap:])

    def begin(self, fence: Fence) -> None:
        """Take a round; an older one that nobody answered yet is given up."""
        self.fence, self.waiting, self.answer = fence, None, None

    def finish(self, answer: DraftResult) -> DraftResult:
        """Answer the round and keep the answer for repetitions."""
        self.waiting, self.answer = None, answer
        return answer


def _micros(seconds: float) -> int:
    return max(0, round(seconds * MICRO))


# Features -------------------------------------------------------------------------------------------------------------
# They come in from targets and are taken in order of position. An offer, or a chunk after a gap, is answered by saying
# where to go on. What a drafter had to forget is asked for again when the session is next drafted for, and each time
# less readily, so that sessions that don't fit in beside each other don't drive each other out round after round.


WINDOW_BYTES = 8 * 1024 * 1024  # of one stream, taken and not used up
MIN_CREDIT_BYTES = WINDOW_BYTES // 32
WAIT_S = 0.01  # an ask waits for its last features at most so long: they left the target before the ask did
WAIT_ROWS = 128  # and only if no more than these are missing: others come later than that
MAX_DOUBLINGS = 10


class Taken(NamedTuple):
    """Features for a drafter, and the stream they came from."""

    features: Features
    source: str


@dataclass(frozen=True, slots=True)
class DraftReply:
    """What to tell on one stream."""

    credit: int
    wants: tuple[FeatureWant, ...]


class Intake:
    """The features of one draft worker's sessions. Streams go by names of the caller's."""

    def __init__(self, incarnation: str) -> None:
        self._incarnation = incarnation
        self._credits: dict[str, int] = {}  # by stream, used up and not told yet
        self._wants: dict[str, list[FeatureWant]] = {}

    def opened(self, source: str) -> None:
        """A stream begins."""
        self._credits[source], self._wants[source] = WINDOW_BYTES, []

    def closed(self, source: str) -> None:
        """A stream is over."""
        self._credits.pop(source, None)
        self._wants.pop(source, None)

    def reply_due(self, source: str) -> bool:
        """Whether a reply is worth a message. Returning credit in every round would delay each round's drafts."""
        return self._credits.get(source, 0) >= MIN_CREDIT_BYTES or bool(self._wants.get(source))

    def reply(self, source: str) -> DraftReply | None:
        """What is to be told on a stream now; None if nothing is."""
        if not self._credits.get(source) and not self._wants.get(source):
            return None
        told = DraftReply(self._credits[source], tuple(self._wants[source]))
        self._credits[source], self._wants[source] = 0, []
        return told

    def take(
        self, source: str, chunk: FeatureChunk, held: HeldSession | None, drafter: FeatureDrafter | None
    ) -> Taken | None:
        """Features for a session's drafter, if the chunk has some.

        Args:
            held: the session, if it is.
            drafter: its, if that reads features.
        """
        if held is None or drafter is None or not self._fits(chunk, held, drafter):
            self._want(source, FeatureWant(chunk.session_id, chunk.lease_epoch, refused=True))
            self._spent(source, len(chunk.data))
            return None
        fed = held.fed
        fed.source = source
        if chunk.position > fed.count or not chunk.count:
            if fed.told != fed.count or not chunk.count:
                self.ask(held)
            self._spent(source, len(chunk.data))
            return None
        skipped = fed.count - chunk.position
        if skipped >= chunk.count:
            self._spent(source, len(chunk.data))
            return None
        row_bytes = len(chunk.data) // chunk.count
        self._spent(source, skipped * row_bytes)
        data = chunk.data[skipped * row_bytes :]
        start, fed.count = fed.count, chunk.end
        if fed.count >= held.known_len - 1:
            fed.patient = True
        return Taken(Features(chunk.session_id, start, chunk.count - skipped, data, chunk.dtype), source)

    def used(self, taken: Iterable[Taken]) -> None:
        """A drafter has taken these over, or nobody needs them any more."""
        for each in taken:
            self._spent(each.source, len(each.features.data))

    def left_out(self, source: str, size: int) -> None:
        """A chunk of so many bytes could not be read."""
        self._spent(source, size)

    def ask(self, held: HeldSession) -> None:
        """Say where to go on with a session's features, unless they were forgotten lately."""
        fed = held.fed
        if fed.silent:
            return
        fed.told = fed.count
        self._want(fed.source, FeatureWant(held.session.session_id, held.session.lease_epoch, fed.count))

    def asked_for(self, held: HeldSession) -> None:
        """The session is drafted for: what was forgotten is asked for again, if it is time."""
        fed = held.fed
        if fed.silent:
            fed.silent -= 1
            if not fed.silent:
                self.ask(held)

    def forgot(self, held: HeldSession) -> None:
        """Its drafter holds none of a session's features any more."""
        fed = held.fed
        fed.count = fed.told = 0
        fed.silent = 1 << min(fed.forgotten, MAX_DOUBLINGS)
        fed.forgotten += 1

    def _fits(self, chunk: FeatureChunk, held: HeldSession, drafter: FeatureDrafter) -> bool:
        session = held.session
        row_bytes = drafter.feature_width * FEATURE_BYTES.get(chunk.dtype, 0)
        return (
            (chunk.incarnation, chunk.lease_epoch, chunk.projector)
            == (self._incarnation, session.lease_epoch, drafter.projector)
            and len(chunk.data) == chunk.count * row_bytes
            and row_bytes > 0
            and chunk.end < session.prompt_len + session.sampling.max_tokens
        )

    def _want(self, source: str, want: FeatureWant) -> None:
        wants = self._wants.get(source)
        if wants is not None:
            wants.append(want)

    def _spent(self, source: str, size: int) -> None:
        if source in self._credits:
            self._credits[source] += size


def hold_until(waiting: Waiting, wait_s: float) -> float:
    """Until when an ask waits for features on their way, ``wait_s`` at most; the past if it doesn't."""
    missing = waiting.task.fence.base_len - 1 - waiting.held.fed.count
    if not waiting.held.fed.patient or not 0 < missing <= WAIT_ROWS:
        return -math.inf
    share = waiting.task.deadline_us / MICRO / 4 if waiting.task.deadline_us else wait_s
    return waiting.arrived_s + min(wait_s, share)


# Lanes ----------------------------------------------------------------------------------------------------------------
# What waits for each drafter, and what it is working on.


Answer = tuple[str, DraftResult]  # router id, result
FEW_ROWS = 64  # of features that wait for a question, to be taken in with it


@dataclass(frozen=True, slots=True)
class DrafterBatch:
    """What one drafter does next: forget sessions, take on sessions, take features in, propose."""

    drafter: Drafter
    closed: tuple[str, ...]
    opened: tuple[DraftSession, ...]
    waiting: tuple[Waiting, ...]
    asks: tuple[Ask, ...]  # parallel to waiting
    expired: tuple[Answer, ...]  # came too late to be worked on; to be sent at once
    features: tuple[Taken, ...] = ()
    reader: FeatureDrafter | None = None  # the drafter, if it reads features
    prefiller: PrefillingDrafter | None = None  # the drafter, if it prefills


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a batch came to."""

    proposals: tuple[Proposal, ...]  # parallel to the batch's asks
    started_s: float
    ended_s: float
    forgotten: frozenset[str] = frozenset()  # sessions whose features there is no room for any more
    failed: Mapping[str, Exception] = field(default_factory=dict)  # by session, what the drafter broke on


@dataclass(slots=True)
class Lane:
    """A drafter and what waits for it.

    ``changes`` are sessions it has yet to take on, or (None) to forget; they travel with the next batch because a
    drafter's state belongs to the thread that runs it. ``told`` are the sessions it has been told of.
    """

    drafter: Drafter
    wait_s: float = WAIT_S
    queue: dict[str, Waiting] = field(default_factory=dict)
    changes: dict[str, DraftSession | None] = field(default_factory=dict)
    told: set[str] = field(default_factory=set)
    features: list[Taken] = field(default_factory=list)
    running: DrafterBatch | None = None
    reader: FeatureDrafter | None = None  # the drafter, if it reads features
    prefiller: PrefillingDrafter | None = None  # the drafter, if it prefills

    def __post_init__(self) -> None:
        if isinstance(self.drafter, FeatureDrafter):
            self.reader = self.drafter
        if isinstance(self.drafter, PrefillingDrafter):
            self.prefiller = self.drafter

    @property
    def has_background_work(self) -> bool:
        """Whether a batch is due even without tasks. Valid only while none is running."""
        return bool(self.changes) or self.laden or (self.prefiller is not None and self.prefiller.prefill_pending)

    @property
    def laden(self) -> bool:
        """Whether enough features came to be taken in by themselves.

        A question follows the last few at once, or not for a long time: taken in with it, they cost the machine, which
        may be computing the target's next step, no call of their own.
        """
        return sum(each.features.count for each in self.features) >= FEW_ROWS

    def behind_prefill(self, task: DraftTask) -> bool:
        """Whether a task would wait for its own session's prefill, as after a cache hit on the target alone.

        The router would count that wait as a loss and stop speculating. A task with a fixed K has no prices, and waits.
        """
        if not task.token_us or self.prefiller is None or self.running is None or self.running.asks:
            return False
        return self.prefiller.is_prefilling(task.fence.session_id)

    def due(self, now: float) -> tuple[list[Waiting], list[Waiting]]:
        """Takes the tasks out of the queue that came too late, and those that may be worked on now.

        The others wait for features on their way. The next ones of a session don't, once one has waited in vain.
        """
        late = [waiting for waiting in self.queue.values() if waiting.deadline_s <= now]
        live = []
        for waiting in self.queue.values():
            if waiting.deadline_s > now:
                until = self._held_until(waiting)
                if until <= now:
                    live.append(waiting)
                    waiting.held.fed.patient &= until == -math.inf
        for waiting in (*late, *live):
            del self.queue[waiting.task.fence.session_id]
        return late, live

    @property
    def held_until(self) -> float | None:
        """When the first task that waits for features does so no longer; None if no task does."""
        return min((self._held_until(waiting) for waiting in self.queue.values()), default=None)

    def _held_until(self, waiting: Waiting) -> float:
        return -math.inf if self.reader is None else hold_until(waiting, self.wait_s)

    def forget(self, session_id: str) -> list[Taken]:
        """Returns the features that nobody needs now."""
        self.queue.pop(session_id, None)
        self.changes.pop(session_id, None)
        if session_id in self.told:
            self.changes[session_id] = None
        dropped = [each for each in self.features if each.features.session_id == session_id]
        if dropped:
            self.features = [each for each in self.features if each.features.session_id != session_id]
        return dropped

    def take_changes(self) -> tuple[tuple[str, ...], tuple[DraftSession, ...]]:
        closed = tuple(key for key, session in self.changes.items() if session is None)
        opened = tuple(session for session in self.changes.values() if session is not None)
        self.told.difference_update(closed)
        self.told.update(session.session_id for session in opened)
        self.changes = {}
        return closed, opened


# Work -----------------------------------------------------------------------------------------------------------------
# In the drafter's thread. A session that the drafter breaks on loses its drafts, and no other does.


_CHECKUP = "\0checkup"  # no session's id
_CHECKUP_TOKENS = 4


def run(batch: DrafterBatch, clock: Callable[[], float]) -> Outcome:
    """Do a batch's work; blocks, and touches nothing but the drafter.

    Raises what the drafter raises if it is the drafter that is broken, and not a session.
    """
    started, drafter, reader = clock(), batch.drafter, batch.reader
    failed = _told(batch)
    proposals: list[Proposal] = []
    for asks, found in apart(drafter.propose, batch.asks) if batch.asks else ():
        if isinstance(found, Exception):
            failed[asks[0].session_id] = found
            proposals.append(empty(drafter))
        else:
            proposals += found
    if failed:
        check(drafter)
        for session_id in failed:
            drafter.close(session_id)
    if batch.prefiller is not None and not batch.asks:
        batch.prefiller.prefill()
    forgotten = reader.forgotten() if reader is not None else frozenset()
    return Outcome(tuple(proposals), started, clock(), forgotten, failed)


def _told(batch: DrafterBatch) -> dict[str, Exception]:
    """Tell the drafter what there is to know before it drafts; what it raised, by session."""
    failed: dict[str, Exception] = {}
    for session_id in batch.closed:
        batch.drafter.close(session_id)
    for session in batch.opened:
        try:
            batch.drafter.open(session)
        except Exception as error:  # noqa: BLE001  # whatever it is, it is this session's
            failed[session.session_id] = error
    if batch.reader is not None and batch.features:
        for features, found in apart(batch.reader.feed, [taken.features for taken in batch.features]):
            if isinstance(found, Exception):
                failed[features[0].session_id] = found
    return failed


def check(drafter: Drafter) -> None:
    """Draft for a session that is nobody's, and raise what that raises: then it is the drafter that is broken."""
    tokens = [0] * _CHECKUP_TOKENS
    sampling = SamplingParams(temperature=0.0, max_tokens=_CHECKUP_TOKENS)
    drafter.open(DraftSession(_CHECKUP, 1, drafter.name, tokens, PrefixDigest(tokens), 1, sampling, 0))
    try:
        if isinstance(drafter, FeatureDrafter):
            count = _CHECKUP_TOKENS - 1
            data = bytes(count * drafter.feature_width * FEATURE_BYTES["bfloat16"])
            drafter.feed([Features(_CHECKUP, 0, count, data)])
        drafter.propose([Ask(_CHECKUP, _CHECKUP_TOKENS, 1)])
    finally:
        drafter.close(_CHECKUP)


def empty(drafter: Drafter) -> Proposal:
    """No drafts."""
    return Proposal((), drafter.name, drafter.model_id)


# The worker -----------------------------------------------------------------------------------------------------------


RETRY_AFTER_S = 1.0


class DraftWorker:
    """Answers "K tokens for each of these sessions".

    Args:
        drafters: those offered, by their names.
        default: the drafter of sessions that name none; one of them.
        incarnation: this process's id.
        max_sessions: open at once; further ones are refused.
        max_queue: tasks waiting at once; further ones are answered empty.
        max_draft_tokens: K at most.
        session_ttl_s: a session not heard of for this long is released.
        wait_s: for features on their way, at most.

    Raises:
        InvalidRequest: the default is not offered, or two drafters have one name.
    """

    def __init__(
        self,
        drafters: Sequence[Drafter],
        default: str,
        *,
        incarnation: str,
        max_sessions: int = 256,
        max_queue: int = 1024,
        max_draft_tokens: int = 32,
        session_ttl_s: float = 300.0,
        wait_s: float = WAIT_S,
    ) -> None:
        self._lanes = {drafter.name: Lane(drafter, wait_s) for drafter in drafters}
        self._others: dict[str, tuple[str, str]] = {}  # further names of drafters: theirs, and who drafts
        for drafter in drafters:
            if isinstance(drafter, SharedDrafter):
                self._others |= {name: (drafter.name, model_id) for name, model_id in drafter.others.items()}
        if len(self._lanes) != len(drafters) or not self._others.keys().isdisjoint(self._lanes):
            raise InvalidRequest("drafters", expected="different names", got=[drafter.name for drafter in drafters])
        self.default = default
        self._lane(default, "default_drafter")
        self.incarnation = incarnation
        self.max_sessions, self.max_queue, self.max_draft_tokens = max_sessions, max_queue, max_draft_tokens
        self._ttl_s = session_ttl_s
        self._sessions: dict[str, HeldSession] = {}
        self.intake = Intake(incarnation)

    @property
    def drafters(self) -> tuple[str, ...]:
        """Names of the drafters, those that some go by beside their own left out."""
        return tuple(self._lanes)

    @property
    def names(self) -> tuple[str, ...]:
        """All names that sessions may ask for."""
        return (*self._lanes, *self._others)

    @property
    def sessions(self) -> int:
        """Sessions open now."""
        return len(self._sessions)

    def model_id(self, drafter: str) -> str:
        """What the draft tokens of that drafter (empty: the default) are attributed to. Raises InvalidRequest."""
        name = drafter or self.default
        return self._others[name][1] if name in self._others else self._lane(name).drafter.model_id

    def open(self, opening: SessionOpen, now: float) -> None:
        """Open a session, or open it again under a larger lease epoch. The same opening twice changes nothing.

        A numerics class is not looked at: drafts cannot change the output.

        Raises:
            InvalidRequest: nobody here has that drafter.
            StaleLease: the session is held under this epoch or a larger one.
            Overloaded: max_sessions are open.
        """
        name = opening.drafter or self.default
        lane = self._lane(name)
        held = self._sessions.get(opening.session_id)
        if held is not None and opening.lease_epoch <= held.session.lease_epoch:
            if held.opened_by(opening):
                held.seen_s = now
                return
            raise StaleLease(
                f"session {opening.session_id} is held under lease epoch {held.session.lease_epoch}, "
                f"got {opening.lease_epoch}; open it with a larger one"
            )
        if held is not None:
            self._drop(opening.session_id)
        elif len(self._sessions) >= self.max_sessions:
            raise Overloaded(f"{self.max_sessions} sessions are open", retry_after_s=RETRY_AFTER_S)
        held = self._sessions[opening.session_id] = HeldSession(opening, name, now)
        lane.changes[opening.session_id] = held.session

    def release(self, session_id: str, lease_epoch: int, *, append_from: int = 0, appended: Sequence[int] = ()) -> bool:
        """Close a session; False if it is not open, or was opened again under a larger epoch.

        ``appended`` are its last committed tokens, from ``append_from`` on: drafters may learn from them.
        """
        held = self._sessions.get(session_id)
        if held is None or held.session.lease_epoch > lease_epoch:
            return False
        held.end(append_from, appended)
        self._drop(session_id)
        return True

    def drop_router(self, router_id: str) -> int:
        """Close the sessions a router opened; how many."""
        return self._drop_all(held for held in self._sessions.values() if held.router_id == router_id)

    def expire(self, now: float, ttl_s: float | None = None) -> int:
        """Close the sessions nobody asked about within their time to live, or another one; how many."""
        most_s = self._ttl_s if ttl_s is None else ttl_s
        return self._drop_all(held for held in self._sessions.values() if now - held.seen_s > most_s)

    def submit(self, router_id: str, task: DraftTask, now: float) -> DraftResult | None:
        """Take a task; an answer if there is one already, else it comes out of ``complete``.

        A newer round of a session replaces one that still waits, whose asker has gone on without it.
        """
        fence = task.fence
        held = self._sessions.get(fence.session_id)
        refused = self._refusal(held, fence)
        if refused is not None or held is None:
            return DraftResult(fence, refused or Resync(ResyncReason.UNKNOWN_SESSION))
        held.seen_s = now
        if held.repeats(fence):
            if held.waiting is not None:
                held.waiting.router_id = router_id
            return held.answer
        if not held.append(task):
            return DraftResult(fence, Resync(ResyncReason.PREFIX_MISMATCH, held.known_len))
        held.begin(fence)
        self.intake.asked_for(held)
        lane = self._lane(held.session.drafter)
        lane.queue.pop(fence.session_id, None)
        # The round commits one token beyond the accepted ones, so the last token left needs no draft.
        count = min(task.max_draft_tokens, self.max_draft_tokens, held.tokens_left - 1)
        if count <= 0 or held.failed or self._waiting() >= self.max_queue or lane.behind_prefill(task):
            return held.finish(DraftResult(fence, empty(lane.drafter)))
        held.waiting = lane.queue[fence.session_id] = Waiting(held, task, router_id, now, count)
        return None

    def feed(self, source: str, chunk: FeatureChunk) -> None:
        """Take context features in, from the stream of that name; ``intake.reply`` says what to tell it."""
        held = self._sessions.get(chunk.session_id)
        held = None if held is not None and held.failed else held
        lane = self._lane(held.session.drafter) if held is not None else None
        taken = self.intake.take(source, chunk, held, lane.reader if lane is not None else None)
        if taken is not None and lane is not None:
            lane.features.append(taken)

    def plan(self, drafter: str, now: float) -> DrafterBatch | None:
        """All that waits for a drafter, as one batch; None if nothing does or it is at work.

        Tasks whose deadline has passed are answered empty in ``batch.expired`` and not worked on; tasks whose features
        are just coming wait for them (see ``held_until``).
        """
        lane = self._lanes[drafter]
        if not self.has_work(drafter):
            return None
        late, live = lane.due(now)
        if not (late or live or lane.has_background_work):
            return None
        closed, opened = lane.take_changes()
        asks = tuple(waiting.ask(now) for waiting in live)
        expired = tuple(
            answer for waiting in late if (answer := self._answer(waiting, empty(lane.drafter), now, now, now))
        )
        features, lane.features = tuple(lane.features), []
        lane.running = DrafterBatch(
            lane.drafter, closed, opened, tuple(live), asks, expired, features, lane.reader, lane.prefiller
        )
        return lane.running

    def has_work(self, drafter: str) -> bool:
        """Whether an idle drafter has anything to plan."""
        lane = self._lanes[drafter]
        return lane.running is None and (bool(lane.queue) or lane.has_background_work)

    def held_until(self, drafter: str) -> float | None:
        """When ``plan`` is to be called though nothing happened: tasks wait for features no longer; None if none do."""
        lane = self._lanes[drafter]
        return None if lane.running is not None else lane.held_until

    run = staticmethod(run)

    def complete(self, batch: DrafterBatch, outcome: Outcome | None, now: float) -> list[Answer]:
        """Turn an outcome into answers; None (the drafter failed) makes them empty.

        Sessions released or opened again meanwhile, and rounds replaced by newer ones, get none.
        """
        lane = self._lanes[batch.drafter.name]
        assert lane.running is batch, "complete() of a batch that is not under way"
        lane.running = None
        self.intake.used(batch.features)
        if outcome is None:
            fed = frozenset(taken.features.session_id for taken in batch.features)
            outcome = Outcome((empty(batch.drafter),) * len(batch.asks), now, now, fed)
        for session_id in outcome.forgotten:
            held = self._sessions.get(session_id)
            if held is not None and self._lane(held.session.drafter) is lane:
                self.intake.forgot(held)
        asked = [*zip(batch.waiting, outcome.proposals, strict=True)]
        for session_id in outcome.failed.keys() - lane.changes.keys():  # else it was closed or opened again meanwhile
            self._sessions[session_id].failed = True
            if session_id in lane.queue:
                asked.append((lane.queue.pop(session_id), empty(lane.drafter)))
        answers = []
        for waiting, proposal in asked:
            assert len(proposal.tokens) <= waiting.max_tokens, (proposal, waiting)
            answer = self._answer(waiting, proposal, outcome.started_s, outcome.ended_s, now)
            if answer is not None:
                answers.append(answer)
        return answers

    def check_integrity(self) -> None:
        """Raises AssertionError, telling the terms, if the books don't add up."""
        for name, lane in self._lanes.items():
            mine = {key for key, held in self._sessions.items() if self._lane(held.session.drafter) is lane}
            opening = {key for key, session in lane.changes.items() if session is not None}
            closing = lane.changes.keys() - opening
            assert mine == (lane.told - closing) | opening, (name, mine, lane.told, lane.changes)
            running = lane.running.waiting if lane.running else ()
            for key in mine:
                waiting = self._sessions[key].waiting
                known = waiting is None or waiting is lane.queue.get(key) or waiting in running
                assert known, (name, key, waiting)
            assert lane.queue.keys() <= mine, (name, lane.queue, mine)
        assert len(self._sessions) <= self.max_sessions, (len(self._sessions), self.max_sessions)
        assert self._waiting() <= self.max_queue, (self._waiting(), self.max_queue)

    def _lane(self, name: str, field_name: str = "drafter") -> Lane:
        own, _ = self._others.get(name, (name, ""))
        lane = self._lanes.get(own)
        if lane is None:
            offered = ", ".join(self.names) or "none"
            raise InvalidRequest(field_name, expected=f"a drafter offered here ({offered})", got=name)
        return lane

    def _refusal(self, held: HeldSession | None, fence: Fence) -> Resync | None:
        if fence.incarnation != self.incarnation:
            return Resync(ResyncReason.OTHER_INCARNATION, held.known_len if held else 0)
        return held.refusal(fence) if held else None

    def _waiting(self) -> int:
        return sum(len(lane.queue) for lane in self._lanes.values())

    def _drop_all(self, chosen: Iterable[HeldSession]) -> int:
        session_ids = [held.session.session_id for held in chosen]
        for session_id in session_ids:
            self._drop(session_id)
        return len(session_ids)

    def _drop(self, session_id: str) -> None:
        held = self._sessions.pop(session_id)
        self.intake.used(self._lane(held.session.drafter).forget(session_id))

    def _answer(self, waiting: Waiting, proposal: Proposal, started: float, ended: float, now: float) -> Answer | None:
        fence = waiting.task.fence
        held = self._sessions.get(fence.session_id)
        if held is None or held.waiting is not waiting:
            return None
        timing = waiting.timing(started, ended, now)
        return waiting.router_id, held.finish(DraftResult(fence, proposal, timing))
