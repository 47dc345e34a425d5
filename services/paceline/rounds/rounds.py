"""The rounds of a router's sessions: one state machine. What happens goes in, with the time; ``Ready`` comes out.

A round is draft → verify → commit, for one session. Rounds of many sessions share messages and steps (``cohorts``).

             opened          begin: drafts are asked for        they come, or their deadline
    OPENING ───────▶ (begin) ───────────────────────▶ DRAFTING ─────────────────────────────▶ READY
       ▲              ▲  ├ begin: there is nothing to ask ─────────────────────────────────────▶ │
       │              │  ├ client is behind ─▶ PAUSED ─ caught up ─▶ (begin)                     │ batch
       │              │  └ its verifier is leaving, another has room ─▶ OPENING                  │ leaves
       │ lost, resync │ verdict                                                                  │
       └──────────────┴────────────────── VERIFYING ◀────────────────────────────────────────────┘
                                              └ verdict with a finish ─▶ DONE ◀─ cancelled, error

``NEXT`` is this picture as a table. A session's two places, its **leases**, come and go beside it. Without a verifier
it is OPENING; without a draft worker its rounds go on without drafts. Each opening takes the next epoch of the
session, on whichever side, so whatever an earlier one still answers is told from the present.

What a late, repeated or foreign message may do is count itself: output changes only by a verdict whose fence is that
of the round under way.

**Whose deadline.** A draft has one, of a few steps: the round leaves without it. A verdict has none but the request's
own, for a step can take long and say nothing of the verifier's health. A heartbeat names the sessions whose rounds the
verifier has, so a round that was lost on the way is noticed, and its session opened again.

**Who has sessions.**

    a verifier is   and gets new ones     and those it has
    up              yes                   stay
    cordoned        if nobody else can    stay
    suspect         if nobody else can    move as soon as another of their class has room
    leaving         no                    move between two rounds, once another of their class has opened them
    down            no                    are opened on another, or wait for one

It is cordoned while its registry says that it drains (``membership``).
It is suspect when nothing came for ``silence_s``, though it sends heartbeats; leaving once it has said so; down when
its connection is lost. A leaving one keeps a session until another has opened it: if all refuse, rounds go on there.
Draft workers are up, leaving or down. Sessions go from a leaving one at once; a round that waits for its drafts goes on
without.

Nothing here waits, reads a clock or draws a random number; handling an input takes time proportional to the sessions in
it. Whoever drives it (``router.driver`` with asyncio, ``tests.sim`` in virtual time) does what ``Ready`` says.
"""

from __future__ import annotations

import heapq
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import TypeVar

from paceline.nouns.errors import (
    DeadlineExceeded,
    InvalidRequest,
    Overloaded,
    PacelineError,
    StaleLease,
    Unavailable,
    dead_end,
    failed_alone,
)
from paceline.nouns.facts import UNPAIRED, Pairing, RoundFact
from paceline.nouns.features import Feed
from paceline.nouns.messages import (
    EMPTY_PROPOSAL,
    NO_TRACE,
    DraftResult,
    DraftTask,
    Fence,
    PrefixDigest,
    Proposal,
    Resync,
    ResyncReason,
    RoundStats,
    SessionOpen,
    StepReport,
    Timing,
    Trace,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.nouns.params import MAX_DRAFT_TOKENS, SamplingParams, SpeculationMode, SpeculationParams
from paceline.nouns.requests import Committed, Completed, Event, Started, Waits
from paceline.nouns.workers import DrafterInfo, DraftInfo, Side, VerifierInfo
from paceline.rounds.affinity import Affinity, beginnings
from paceline.rounds.cohorts import Cohorts
from paceline.rounds.controller import DraftedRound, DrafterStats, SpeculationController
from paceline.rounds.cost import CostCurve
from paceline.rounds.counters import LeaseState, RoundCounters
from paceline.rounds.pending_draft import PendingDraft
from paceline.rounds.pricing import FREE
from paceline.rounds.steering import Restriction, Scope, Steering
from paceline.rounds.workers import KnownDraftWorker, KnownVerifier, Workers

log = logging.getLogger(__name__)

R = TypeVar("R", DraftResult, VerifyResult)

WORKER_SHARE = 0.8  # of the draft deadline: a drafter that uses all it is given must still be in time
MAX_STRIKES = 8  # times a session is opened again without a token committed in between; then it is given up
MAX_FAILED = 2  # verifiers on which a session's own step may fail
FIRST_RETRY_S = 0.05
MAX_DOUBLINGS = 16


class Phase(StrEnum):
    """Where a session stands."""

    OPENING = "opening"  # no verifier holds it
    PAUSED = "paused"  # its client has yet to read what there is
    DRAFTING = "drafting"  # waits for drafts, until a deadline
    READY = "ready"  # waits for its batch
    VERIFYING = "verifying"
    DONE = "done"


_BEGINS = frozenset({Phase.DRAFTING, Phase.READY, Phase.PAUSED})
NEXT: Mapping[Phase, frozenset[Phase]] = {  # every phase can end, and lose its verifier
    Phase.OPENING: _BEGINS | {Phase.OPENING, Phase.DONE},
    Phase.PAUSED: _BEGINS | {Phase.OPENING, Phase.DONE},
    Phase.DRAFTING: frozenset({Phase.READY, Phase.OPENING, Phase.DONE}),
    Phase.READY: frozenset({Phase.VERIFYING, Phase.OPENING, Phase.DONE}),
    Phase.VERIFYING: _BEGINS | {Phase.OPENING, Phase.DONE},
    Phase.DONE: frozenset(),
}


@dataclass(frozen=True, slots=True)
class Policy:
    """Settings; times in seconds."""

    draft_deadline_s: float | None = None  # None derives it from measured step times
    silence_s: float = 5.0  # after which a verifier is suspect
    open_deadline_s: float = 10.0
    grace_s: float = 4.0  # how long an answer under way waits while no verifier of its model is up
    retry_max_s: float = 2.0
    default_k: int = 8
    cohorts: int = 0  # 1 or 2 of them, or 0 to choose by measured times
    affinity: bool = True  # whether it matters where a prompt's beginning was computed


@dataclass(frozen=True, slots=True)
class SessionSpec:
    """What fixes a session's output, and what was asked of speculation."""

    session_id: str
    prompt: tuple[int, ...]
    sampling: SamplingParams
    speculation: SpeculationParams
    drafter: str = ""  # wanted; empty for the draft worker's default
    committed: tuple[int, ...] = ()  # of a resumed answer
    lease_epoch: int = 0  # the last one known of a resumed answer
    numerics_class: str = ""  # of a resumed answer
    request_id: str = ""
    tenant: str = ""
    choice: int = 0
    deadline: float = float("inf")  # in the caller's clock
    trace: Trace = NO_TRACE  # of the request's span
    arrived: float | None = None  # when the request did, in the caller's clock; None: when it is submitted
    computed: Mapping[str, int] = field(default_factory=dict)  # tokens of the prompt, by verifier, as others tell
    domain: str = ""


# What comes out ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Open:
    """Open a session on a worker; the outcome goes back through ``opened`` or ``not_opened``, in any case."""

    side: Side
    address: str
    opening: SessionOpen
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Release:
    """Release a session on a worker. Nobody waits for the outcome; workers also release by time to live."""

    side: Side
    address: str
    session_id: str
    lease_epoch: int
    appended: tuple[int, ...] = ()  # for a draft worker, the last committed tokens, which no question followed
    append_from: int = 0


@dataclass(slots=True)
class Ready:
    """All that inputs led to. Tasks are by worker, to leave as one message."""

    drafts: dict[str, list[DraftTask]] = field(default_factory=lambda: defaultdict(list))
    verifies: dict[str, list[VerifyTask]] = field(default_factory=lambda: defaultdict(list))
    opens: list[Open] = field(default_factory=list)
    releases: list[Release] = field(default_factory=list)
    events: list[tuple[str, Event | PacelineError]] = field(default_factory=list)  # session id, event or the end

    def __bool__(self) -> bool:
        return any((self.verifies, self.events, self.drafts, self.opens, self.releases))


Observer = Callable[[RoundFact], None]


# Sessions ---------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Lease:
    """A session's place on one worker."""

    worker: str  # address
    epoch: int
    held_len: int  # tokens the worker is known to hold
    incarnation: str = ""  # empty until the worker has opened the session
    feed: Feed | None = None  # where context features go, if the drafter needs them
    chosen_for: int = 0  # tokens of the session that a verifier had probably computed
    drafter: DrafterInfo | None = None  # on a draft worker
    stands_in: bool = False  # for one that a guardrail has turned off
    max_k: int = MAX_DRAFT_TOKENS  # as guardrails have it


class Session:
    """One sequence being generated. Invariant: ``tokens`` is the prompt and every committed token; ``digest`` covers
    exactly these. Moments are in the caller's clock, seconds."""

    def __init__(self, spec: SessionSpec, model: VerifierInfo) -> None:
        self.spec, self.session_id = spec, spec.session_id
        self.longest = len(spec.prompt) + spec.sampling.max_tokens  # positions it may grow to
        self.model = model  # of the verifier it is on, or would be
        self.numerics_class = spec.numerics_class  # it is pinned to; empty until it has a verifier
        self.tokens = [*spec.prompt, *spec.committed]
        self.digest = PrefixDigest(self.tokens)
        self.beginnings = beginnings(spec.tenant, spec.prompt)
        self.stats = RoundStats()
        self.phase = Phase.OPENING
        self.started = False
        self.behind = False  # its client has yet to read what there is
        # Places.
        self.epoch = spec.lease_epoch
        self.verifier: Lease | None = None
        self.draft: Lease | None = None
        self.kept: Lease | None = None  # on a leaving verifier, until another has opened the session
        self.stays_until = 0.0  # there, since all others refused
        self.rounds_on_verifier = 0  # committed under the present lease
        self.strikes = 0
        self.failed_on: set[str] = set()  # verifiers on which its own step failed
        self.refused: set[str] = set()  # verifiers that would not take it since its last commit
        self.refusal: PacelineError | None = None
        self.homeless_since: float | None = None  # no verifier would take it since then
        self.retries = self.draft_retries = 0
        self.looking: set[Side] = set()  # places that will be looked for again
        # The round under way.
        self.round_id = 0
        self.trace = NO_TRACE
        self.began = self.ready_at = self.sent = 0.0
        self.since = 0.0  # when the round before it was committed, or the request arrived
        self.asked = 0  # draft tokens asked for and waited for
        self.proposal = EMPTY_PROPOSAL
        self.missed = False
        self.network_us = 0
        self.verify: Fence | None = None  # of the verify task under way
        self.pairing, self.paired = UNPAIRED, (0, 0)  # and the epochs of the leases that it tells of
        # Drafting.
        self.pending_draft = PendingDraft()
        self.controller: SpeculationController | None = None  # of its drafter, once it has one
        # Where all its rounds' time went, as in Waits.
        self.total_draft_us = self.total_verify_us = self.total_network_us = 0
        self.total_router_us = 0.0

    @property
    def output_len(self) -> int:
        return len(self.tokens) - len(self.spec.prompt)

    @property
    def waits(self) -> Waits:
        return Waits(self.total_draft_us, self.total_verify_us, int(self.total_router_us), self.total_network_us)

    def enter(self, phase: Phase) -> None:
        """Go on to another phase."""
        assert phase in NEXT[self.phase], (self.phase, phase)
        self.phase = phase

    def lease(self, side: Side) -> Lease | None:
        return self.verifier if side is Side.VERIFIER else self.draft

    def note_pairing(self, verifier: Lease) -> None:
        """A round begins: by its end, who drafted for it may be gone."""
        draft = self.draft if self.draft is not None and self.draft.incarnation else None
        epochs = verifier.epoch, 0 if draft is None else draft.epoch
        if epochs != self.paired:
            told = [self.model.model_id, self.model.fingerprint, self.numerics_class, verifier.incarnation]
            if draft is not None and draft.drafter is not None:
                told += draft.drafter.name, draft.drafter.model_id, draft.drafter.fingerprint, draft.incarnation
            self.pairing, self.paired = Pairing(*told), epochs

    def fence(self, lease: Lease) -> Fence:
        """Of the round under way, for a worker."""
        return Fence(
            self.session_id, lease.incarnation, lease.epoch, self.round_id, len(self.tokens), self.digest.value
        )


# The machine ------------------------------------------------------------------------------------------------------


def _no_clock() -> float:
    return 0.0


class Rounds:
    """All sessions of one router.

    Args:
        policy: deadlines and defaults.
        workers: kept up to date here.
        observers: told of every round that ends; without any, nothing is made for them.
        traced: whether one of them makes spans of rounds, which those of workers then belong to.
        perf: a clock, seconds, for the router's own time; the default measures none.
    """

    def __init__(
        self,
        policy: Policy,
        workers: Workers,
        *,
        observers: Sequence[Observer] = (),
        traced: bool = True,
        perf: Callable[[], float] = _no_clock,
    ) -> None:
        self.policy, self.workers = policy, workers
        self.sessions: dict[str, Session] = {}
        self._affinity, self._steering = Affinity(), Steering()
        self.cohorts: dict[str, Cohorts] = {}  # by verifier
        self.counters = RoundCounters()
        self.perf = perf
        self._observers, self._traced = observers, traced and bool(observers)
        self._ready = Ready()
        self._drafter_stats: dict[tuple[str, DrafterInfo], DrafterStats] = {}  # by target model and drafter
        # A heap; a timer that is out of date does nothing.
        self._timers: list[tuple[float, int, Callable[[float], None]]] = []
        self._set = 0  # timers so far: among equal times the first set is the first run

    def ready(self) -> Ready:
        """What the inputs since the last call led to."""
        out, self._ready = self._ready, Ready()
        return out

    def leases(self) -> tuple[LeaseState, ...]:
        """Who works with whom just now, and for how many sessions."""
        pairs: Counter[tuple[str, str]] = Counter()
        for session in self.sessions.values():
            if session.verifier is not None:
                pairs[session.verifier.worker, session.draft.worker if session.draft else ""] += 1
        return tuple(LeaseState(*pair, sessions) for pair, sessions in sorted(pairs.items()))

    def next_deadline(self) -> float | None:
        """When ``tick`` should be called, if nothing else happens."""
        times = [at for cohorts in self.cohorts.values() if (at := cohorts.next_deadline()) is not None]
        if self._timers:
            times.append(self._timers[0][0])
        return min(times, default=None)

    # Clients --------------------------------------------------------------------------------------------------------

    def submit(self, spec: SessionSpec, model: VerifierInfo, now: float) -> None:
        """Take on a session. Its events, or the error that ends it, come out of ``ready``."""
        session = self.sessions[spec.session_id] = Session(spec, model)
        session.since = now if spec.arrived is None else spec.arrived
        self.counters.answers_started += 1
        self._at(spec.deadline, partial(self._expire, spec.session_id, spec.deadline))
        self._find_verifier(session, now)
        if session.phase is not Phase.DONE:
            self._find_draft_worker(session, now)

    def cancel(self, session_id: str, now: float) -> None:
        """Nobody wants the session any more: release it on both workers at once."""
        session = self.sessions.get(session_id)
        if session is not None:
            self.counters.answers_cancelled += 1
            self._lost_round(session)
            self._end(session)
            self._dispatch(now)  # its cohort may have waited for nobody else

    def behind(self, session_id: str, now: float, behind: bool) -> None:
        """Its client has more to read than it should, or has caught up: no round begins in between."""
        session = self.sessions.get(session_id)
        if session is not None:
            session.behind = behind
            if not behind and session.phase is Phase.PAUSED:
                session.since = now  # the pause is the client's own
                self._begin(session, now)
                self._dispatch(now)

    def _expire(self, session_id: str, deadline: float, now: float) -> None:
        session = self.sessions.get(session_id)
        if session is not None and session.spec.deadline == deadline:
            self._fail(session, DeadlineExceeded("the answer was not complete by its deadline"))

    def _fail(self, session: Session, error: PacelineError) -> None:
        self.counters.answers_failed += 1
        self._ready.events.append((session.session_id, error))
        self._lost_round(session)
        self._end(session)

    def _end(self, session: Session) -> None:
        """The session is over: give it back on both workers at once."""
        del self.sessions[session.session_id]
        session.enter(Phase.DONE)
        self._release_kept(session)
        for side in Side:
            lease = session.lease(side)
            if lease is not None:
                self._leave(session, side, release=bool(lease.incarnation))  # an opening under way: once it is done

    # Workers --------------------------------------------------------------------------------------------------------

    def verifier_up(self, address: str, info: VerifierInfo, router_id: str, now: float) -> None:
        """A verifier is reachable over a new connection, which ``router_id`` names."""
        self.verifier_down(address, now)
        self.workers.verifier_up(address, info, router_id, now)
        self.cohorts[address] = Cohorts(
            draft_deadline_s=self.policy.draft_deadline_s, pinned=self.policy.cohorts, curve=CostCurve(info.cost_curve)
        )
        self._watch(address, router_id, now)
        for session in [each for each in self.sessions.values() if each.verifier is None]:
            session.refused.discard(address)
            self._find_verifier(session, now)
        for other in self.workers.verifiers.values():
            self._relieve(other, now)

    def draft_worker_up(self, address: str, info: DraftInfo, router_id: str, now: float) -> None:
        """A draft worker is reachable over a new connection."""
        self.draft_worker_down(address, now)
        self.workers.draft_worker_up(address, info, router_id)
        for session in [each for each in self.sessions.values() if each.draft is None]:
            self._find_draft_worker(session, now)

    def verifier_down(self, address: str, now: float) -> None:
        """The connection to a verifier is lost: its sessions move to another."""
        lost = self.workers.down(Side.VERIFIER, address, now)
        self.counters.verifiers_lost += bool(lost)
        for session_id in sorted(lost):
            self._move(self.sessions[session_id], now, "was lost")

    def draft_worker_down(self, address: str, now: float) -> None:
        """The connection to a draft worker is lost: its sessions go on without drafts, then with another's."""
        lost = self.workers.down(Side.DRAFT, address, now)
        self.counters.drafts_lost += bool(lost)
        for session_id in sorted(lost):
            self._leave_draft_worker(self.sessions[session_id], now, release=False)
        self._dispatch(now)

    def forget(self, side: Side, address: str) -> None:
        """A worker that is down is a member no more."""
        self.workers.forget(side, address)
        if side is Side.VERIFIER:
            self.cohorts.pop(address, None)

    def verifier_leaving(self, address: str, now: float) -> None:
        """A verifier is leaving: its sessions go on there until others have opened them."""
        verifier = self.workers.verifiers[address]
        verifier.leaving = True
        self._relieve(verifier, now)

    def draft_worker_leaving(self, address: str, now: float) -> None:
        """A draft worker is leaving: its sessions go on without drafts, then with another's."""
        worker = self.workers.draft_workers[address]
        worker.leaving = True
        for session_id in sorted(worker.sessions):
            self._leave_draft_worker(self.sessions[session_id], now, release=True)
        self._dispatch(now)

    def heartbeat(self, address: str, session_ids: Collection[str], now: float, *, kv_held: int = 0) -> None:
        """A verifier is there, and has the rounds of these sessions; all it has hold so many KV positions.

        One that is missed twice was lost on the way, or forgotten: the first heartbeat may have left before it came.
        """
        verifier = self.workers.verifiers.get(address)
        if verifier is None:
            return
        before, verifier.heard_at, verifier.beat_at = verifier.beat_at, now, now
        verifier.kv_held = kv_held
        for session_id in sorted(verifier.sessions.difference(session_ids)):
            session = self.sessions[session_id]
            if session.phase is Phase.VERIFYING and session.sent < before:
                self._again(session, now)

    def _watch(self, address: str, router_id: str, now: float) -> None:
        """Look after a verifier whenever it could have become suspect."""
        verifier = self.workers.verifiers.get(address)
        if verifier is None or not verifier.up or verifier.router_id != router_id:
            return
        self._relieve(verifier, now)
        since = now if self._suspect(verifier, now) else verifier.heard_at
        self._at(since + self.policy.silence_s, partial(self._watch, address, router_id))

    def _suspect(self, verifier: KnownVerifier, now: float) -> bool:
        return now >= verifier.heard_at + self.policy.silence_s

    def _relieve(self, verifier: KnownVerifier, now: float) -> None:
        """Move the sessions of a suspect verifier, if another can take them; of a leaving one, those that pause."""
        for session in [self.sessions[session_id] for session_id in sorted(verifier.sessions)]:
            if self._suspect(verifier, now):
                found = self._place_for(session, now)
                if found is not None and not self._suspect(found, now):
                    self._move(session, now, "fell silent", release=True)
            elif verifier.leaving and session.phase is Phase.PAUSED:
                self._begin(session, now)

    # A place on a verifier ------------------------------------------------------------------------------------------

    def _place_for(self, session: Session, now: float) -> KnownVerifier | None:
        """The best verifier for a session; a suspect one only if it must be."""
        return self.workers.place(
            session.model.model_id,
            session.numerics_class,
            session.longest,
            avoid=session.refused | session.failed_on,
            suspect_since=now - self.policy.silence_s,
            computed=self._affinity.tokens(session.beginnings, session.spec.computed),
        )

    def _find_verifier(self, session: Session, now: float) -> None:
        """Open the session on the best verifier. Without one it looks again later, or ends if it must."""
        kept, session.kept = session.kept, None
        if kept is not None and (there := self.workers.verifiers.get(kept.worker)) is not None and there.up:
            self._stay(session, kept, now)
            return
        error = self._hopeless(session)
        if error is not None:
            self._fail(session, error)
            return
        found = self._place_for(session, now)
        if found is None:
            self._without_verifier(session, now)
            return
        chosen_for = self._affinity.tokens(session.beginnings, session.spec.computed).get(found.address, 0)
        if self.policy.affinity:
            self._affinity.placed(session.beginnings, found.address)
        session.verifier = self._open(session, found, "")
        session.verifier.chosen_for = chosen_for

    def _hopeless(self, session: Session) -> PacelineError | None:
        """Why the session is not opened again, whoever may have room; None if it is."""
        failed = session.failed_on
        others = self.workers.others(session.model.model_id, session.numerics_class, session.longest, than=failed)
        if failed and (len(failed) >= MAX_FAILED or not others):
            return failed_alone(session.output_len, len(failed))
        if session.strikes >= MAX_STRIKES:
            return session.refusal or Unavailable(f"no verifier went on with the session in {MAX_STRIKES} attempts")
        return None

    def _without_verifier(self, session: Session, now: float) -> None:
        """Nobody has room: what has begun waits up to its own deadline. Nobody is up: up to ``grace_s``."""
        serves = self.workers.serves(session.model.model_id)
        begun = session.started or session.spec.lease_epoch > 0
        if session.homeless_since is None:
            session.homeless_since = now
        told_at_once = not begun and (session.refusal is None or isinstance(session.refusal, Overloaded))
        if told_at_once or (not (begun and serves) and now - session.homeless_since >= self.policy.grace_s):
            lacking = "has room" if serves else "is up"
            text = f"no verifier of model {session.model.model_id!r} {lacking} just now"
            self._fail(session, session.refusal or Unavailable(text))
            return
        session.refused.clear()
        patience_s = float("inf") if serves else session.homeless_since + self.policy.grace_s - now
        self._look_later(session, Side.VERIFIER, now + min(self._pause(session.retries), patience_s))
        session.retries += 1

    def _move(self, session: Session, now: float, why: str, *, release: bool = False) -> None:
        """Take a session from its verifier, which did as ``why`` says, and find another; ``release`` tells it."""
        session.refusal = Unavailable(f"the verifier {why}")
        self._lost_round(session)
        self._leave(session, Side.VERIFIER, release=release)
        session.enter(Phase.OPENING)
        self._find_verifier(session, now)

    def _hand_over(self, session: Session, here: Lease, now: float) -> bool:
        """Between two rounds: have another verifier open a session if its own is leaving. False if it stays for now."""
        if not self.workers.verifiers[here.worker].leaving or now < session.stays_until:
            return False
        found = self._place_for(session, now)
        if found is None or found.info.numerics_class != session.numerics_class or self._suspect(found, now):
            if session.refused:  # whoever seemed to have room was asked: not after every round
                session.stays_until = now + self.policy.retry_max_s
            return False
        self._leave(session, Side.VERIFIER, release=False)
        session.enter(Phase.OPENING)
        session.kept, session.verifier = here, self._open(session, found, "")
        return True

    def _stay(self, session: Session, kept: Lease, now: float) -> None:
        """Another verifier did not take the session: it goes on where it was kept."""
        self.workers.verifiers[kept.worker].sessions.add(session.session_id)
        session.verifier = kept
        self._begin(session, now)
        self._dispatch(now)

    def _release_kept(self, session: Session) -> None:
        """The leaving verifier that kept the session, if one did, need not do so any longer."""
        if session.kept is not None:
            kept, session.kept = session.kept, None
            self._ready.releases.append(Release(Side.VERIFIER, kept.worker, session.session_id, kept.epoch))

    def _again(self, session: Session, now: float) -> None:
        """The verifier does not hold the session as it should: open it there or elsewhere."""
        session.strikes += 1
        self.counters.verifier_resyncs += 1
        self._move(session, now, "did not go on with the session")

    # A place on a draft worker --------------------------------------------------------------------------------------

    def _find_draft_worker(self, session: Session, now: float) -> None:
        """Open the session on a draft worker, if speculation is wanted and there is one; else look again later."""
        wanted = session.spec.speculation
        if wanted.mode is SpeculationMode.OFF or wanted.max_draft_tokens == 0:
            return
        found = self._drafter_for(session, session.spec.drafter)
        if found is None:
            self._look_later(session, Side.DRAFT, now + self.policy.retry_max_s)
            return
        limit = self._restriction(session, found[1])
        other = self._drafter_for(session, limit.instead) if limit is not None and limit.instead else None
        worker, drafter = other or found
        stats = self._drafter_stats.setdefault((session.model.model_id, drafter), DrafterStats())
        if session.controller is None or session.controller.stats is not stats:
            session.controller = SpeculationController(stats)
        session.pending_draft = PendingDraft()
        session.draft = self._open(session, worker, drafter.name)
        session.draft.drafter, session.draft.stands_in = drafter, other is not None
        if (limit := self._restriction(session, drafter)) is not None:
            session.draft.max_k = limit.max_k
        if drafter.needs_features:
            session.draft.feed = Feed(worker.address, worker.info.incarnation, session.epoch, drafter.projector)

    def _drafter_for(self, session: Session, name: str) -> tuple[KnownDraftWorker, DrafterInfo] | None:
        return self.workers.place_draft(self._model_of(session), name, self._steering.passed_over(session.session_id))

    def _restriction(self, session: Session, drafter: DrafterInfo) -> Restriction | None:
        spec = session.spec
        return self._steering.strictest(Scope(drafter.model_id, session.model.model_id, spec.tenant, spec.domain))

    def steer(self, steering: Steering, now: float) -> None:
        """Guardrails have ruled. That holds from every session's next round on, with another drafter if need be."""
        if steering == self._steering:
            return
        self._steering = steering
        for session in self.sessions.values():
            lease = session.draft
            if lease is not None and lease.drafter is not None:
                limit = self._restriction(session, lease.drafter)
                lease.max_k = MAX_DRAFT_TOKENS if limit is None else limit.max_k
                passed_over = lease.drafter.model_id in steering.passed_over(session.session_id)
                if lease.stands_in or passed_over or (limit is not None and limit.instead):
                    self._leave_draft_worker(session, now, release=True)
        self._dispatch(now)

    def _model_of(self, session: Session) -> VerifierInfo:
        """Of the verifier that holds the session or is opening it; else of one it could be on."""
        verifier = self.workers.verifiers.get(session.verifier.worker) if session.verifier else None
        return session.model if verifier is None else verifier.info

    def _leave_draft_worker(self, session: Session, now: float, *, release: bool) -> None:
        """Take a session from its draft worker and look for another; rounds go on without drafts meanwhile."""
        self._leave(session, Side.DRAFT, release=release)
        if session.phase is Phase.DRAFTING:
            self._drafted(session, EMPTY_PROPOSAL, now)
        self._find_draft_worker(session, now)

    # Both sides -----------------------------------------------------------------------------------------------------

    def _open(self, session: Session, worker: KnownVerifier | KnownDraftWorker, drafter: str) -> Lease:
        """Ask a worker to open the session, under a new epoch."""
        session.epoch += 1
        side, spec = worker.side, session.spec
        opening = SessionOpen(
            session_id=spec.session_id,
            lease_epoch=session.epoch,
            router_id=worker.router_id,
            tokens=tuple(session.tokens),
            prompt_len=len(spec.prompt),
            sampling=spec.sampling,
            choice=spec.choice,
            tenant=spec.tenant,
            request_id=spec.request_id,
            drafter=drafter,
            numerics_class=worker.info.numerics_class if isinstance(worker, KnownVerifier) else "",
            trace=spec.trace,
            continuations=spec.speculation.continuations,
            tokenizer_fingerprint=self._model_of(session).tokenizer_fingerprint if side is Side.DRAFT else "",
        )
        worker.sessions.add(spec.session_id)
        self.counters.opened(side)
        self._ready.opens.append(Open(side, worker.address, opening, self.policy.open_deadline_s))
        return Lease(worker.address, session.epoch, len(session.tokens))

    def opened(self, call: Open, incarnation: str, now: float) -> None:
        """A worker opened a session."""
        session = self.sessions.get(call.opening.session_id)
        lease = session.lease(call.side) if session is not None else None
        if session is None or lease is None or lease.epoch != call.opening.lease_epoch or lease.incarnation:
            self.counters.ignored_messages += 1
            self._release(call.side, call.address, call.opening)
            return
        lease.incarnation = incarnation
        if call.side is Side.DRAFT:
            session.draft_retries = 0
            return
        self._release_kept(session)
        self._start(session, self.workers.verifiers[call.address].info)
        feed = session.draft.feed if session.draft is not None else None
        if feed is not None and feed.projector not in session.model.projectors:
            self._leave_draft_worker(session, now, release=True)  # that drafter would wait for features in vain
        self._begin(session, now)
        self._dispatch(now)

    def not_opened(self, call: Open, error: PacelineError, now: float) -> None:
        """A worker did not open a session, or did not say so in time: then it may have opened it all the same."""
        session = self.sessions.get(call.opening.session_id)
        lease = session.lease(call.side) if session is not None else None
        unsure = isinstance(error, Unavailable | DeadlineExceeded)
        if session is None or lease is None or lease.epoch != call.opening.lease_epoch or lease.incarnation:
            if unsure:
                self._release(call.side, call.address, call.opening)
            return
        self._leave(session, call.side, release=unsure)
        if call.side is Side.DRAFT:
            worker = self.workers.draft_workers.get(call.address)
            if worker is not None and unsure:
                worker.breaker.fail(now)
            self._look_later(session, Side.DRAFT, now + self._pause(session.draft_retries))
            session.draft_retries += 1
            return
        session.refusal = error
        stale = isinstance(error, StaleLease) and session.started
        if stale or (isinstance(error, InvalidRequest) and session.kept is None):  # kept: it was valid there
            self._fail(session, error)
            return
        if isinstance(error, StaleLease):  # a resumed session only has to reach a larger epoch
            session.strikes += 1
        else:
            session.refused.add(call.address)
        self._find_verifier(session, now)

    def _start(self, session: Session, info: VerifierInfo) -> None:
        """A verifier took the session. The client is told the first time, and when the numerics class changed."""
        changed = bool(session.numerics_class) and session.numerics_class != info.numerics_class
        told = session.started and not changed
        self.counters.class_changes += session.started and changed
        session.model, session.numerics_class, session.started = info, info.numerics_class, True
        session.homeless_since, session.refusal, session.retries = None, None, 0
        session.rounds_on_verifier = 0
        if told:
            return
        spec = session.spec
        started = Started(
            request_id=spec.request_id,
            session_id=spec.session_id,
            model=info.model_id,
            fingerprint=info.fingerprint,
            numerics_class=info.numerics_class,
            prompt_tokens=spec.prompt,
            seed=spec.sampling.seed,
            lease_epoch=session.epoch,
            class_changed=changed,
            sampling=spec.sampling,
        )
        self._ready.events.append((spec.session_id, started))

    def _leave(self, session: Session, side: Side, *, release: bool) -> None:
        """Take a session from a worker; ``release`` tells the worker."""
        lease = session.lease(side)
        if lease is None:
            return
        if side is Side.VERIFIER:
            session.verifier, verifier = None, self.workers.verifiers.get(lease.worker)
            if verifier is not None:
                verifier.sessions.discard(session.session_id)
            self.cohorts[lease.worker].remove(session.session_id)
        else:
            session.draft, worker = None, self.workers.draft_workers.get(lease.worker)
            if worker is not None:
                worker.sessions.discard(session.session_id)
                worker.breaker.forget_probe(session.session_id)
        if release:
            appended = tuple(session.tokens[lease.held_len :]) if side is Side.DRAFT else ()
            self._ready.releases.append(
                Release(side, lease.worker, session.session_id, lease.epoch, appended, lease.held_len)
            )

    def _release(self, side: Side, address: str, opening: SessionOpen) -> None:
        self._ready.releases.append(Release(side, address, opening.session_id, opening.lease_epoch))

    def _look_later(self, session: Session, side: Side, at: float) -> None:
        """Look for a place on a side again, unless that is planned already."""
        if side not in session.looking:
            session.looking.add(side)
            self._at(at, partial(self._look, session.session_id, side))

    def _look(self, session_id: str, side: Side, now: float) -> None:
        session = self.sessions.get(session_id)
        if session is not None:
            session.looking.discard(side)
            if session.lease(side) is None:
                (self._find_verifier if side is Side.VERIFIER else self._find_draft_worker)(session, now)

    def _pause(self, failures: int) -> float:
        return min(self.policy.retry_max_s, FIRST_RETRY_S * 2.0 ** min(failures, MAX_DOUBLINGS))

    # Rounds ---------------------------------------------------------------------------------------------------------

    def _begin(self, session: Session, now: float) -> None:
        """Begin a session's next round, unless it is to move first: ask for drafts, or be ready at once.

        After a missed deadline, or while the draft worker's breaker is open, the question is a probe: the round goes on
        without its answer, and an answer within the deadline makes later rounds wait again. So a slow draft worker
        costs a session one deadline, not one every so often.
        """
        assert session.verifier is not None, "only sessions that a verifier holds run rounds"
        if self._hand_over(session, session.verifier, now):
            return
        cohorts = self.cohorts[session.verifier.worker]
        if session.behind:
            cohorts.remove(session.session_id)
            session.enter(Phase.PAUSED)
            return
        session.round_id += 1
        session.began, session.missed, session.asked, session.network_us = now, False, 0, 0
        session.trace = round_trace(session.spec.trace, session.round_id) if self._traced else session.spec.trace
        if self._observers:
            session.note_pairing(session.verifier)
        waits = self._ask(session, cohorts, now)
        alone = session.rounds_on_verifier == 0
        cohorts.begin(session.session_id, now, session.pending_draft.deadline if waits else None, alone=alone)
        if waits:
            session.enter(Phase.DRAFTING)
        else:
            session.proposal, session.ready_at = EMPTY_PROPOSAL, now
            session.enter(Phase.READY)

    def _ask(self, session: Session, cohorts: Cohorts, now: float) -> bool:
        """Ask for drafts, if that is wanted and pays; whether the round waits for them."""
        lease, pending = session.draft, session.pending_draft
        worker = self.workers.draft_workers.get(lease.worker) if lease is not None and lease.incarnation else None
        if lease is None or worker is None or not pending.may_ask(now):
            return False
        controller = session.controller
        assert controller is not None, "it comes with the draft worker"
        max_tokens, prices = min(lease.max_k, self._most(session, worker)), FREE
        if session.spec.speculation.mode is SpeculationMode.AUTO:  # a fixed K is drafted whatever it costs
            if session.rounds_on_verifier == 0:
                return False  # the step is a prefill, which a draft could only delay
            if cohorts.costs.compute_bound:
                return False
            controller.update_load(cohorts.costs.batch_size)
            prices = controller.stats.prices(cohorts.costs)
            max_tokens = controller.next_round(max_tokens, prices)
        timeout_s = cohorts.draft_deadline_s
        if max_tokens <= 0 or not worker.breaker.allows(session.session_id, now, timeout_s):
            return False
        fence = session.fence(lease)
        pending.ask(fence, now, timeout_s)
        rows_us = tuple(int(row_s * 1e6) for row_s in prices.rows_s)
        task = DraftTask(
            fence=fence,
            appended=tuple(session.tokens[lease.held_len :]),
            append_from=lease.held_len,
            max_draft_tokens=max_tokens,
            deadline_us=int(timeout_s * WORKER_SHARE * 1e6),
            token_us=int(prices.token_s * 1e6),
            row_us=sum(rows_us) // len(rows_us),
            rows_us=rows_us,
            trace=session.trace,
        )
        self._ready.drafts[lease.worker].append(task)
        if not (pending.on_time and worker.breaker.closed):
            return False
        session.asked = max_tokens
        return True

    def _most(self, session: Session, worker: KnownDraftWorker) -> int:
        """The most draft tokens to ask for: as wanted, and as answer, context and both workers have room for."""
        wanted, model = session.spec.speculation.max_draft_tokens, session.model
        wanted = self.policy.default_k if wanted is None else wanted
        room = min(session.longest, model.context_length) - len(session.tokens) - 1  # a round commits one more
        return max(0, min(wanted, room, worker.info.max_draft_tokens or wanted, model.max_draft_tokens or wanted))

    def drafts(self, address: str, results: Sequence[DraftResult], now: float) -> None:
        """A draft worker's message."""
        worker = self.workers.draft_workers.get(address)
        if worker is not None:
            worker.breaker.heard(now)
        for result in results:
            self._guarded(self._on_draft, result, now)
        self._dispatch(now)

    def _on_draft(self, session: Session, result: DraftResult, now: float) -> None:
        """Only the answer to the last question asked under the present lease counts."""
        lease = session.draft
        if lease is None or not session.pending_draft.expects(result.fence) or result.fence.lease_epoch != lease.epoch:
            self.counters.ignored_messages += 1
            self._in_vain(result.outcome)
            return
        took_s = session.pending_draft.answered(now)
        worker = self.workers.draft_workers.get(lease.worker)
        if worker is not None and session.pending_draft.on_time:
            worker.breaker.answered()
        waited = session.phase is Phase.DRAFTING
        if waited:
            assert session.verifier is not None, "a session drafts only while a verifier holds it"
            self.cohorts[session.verifier.worker].draft_s.add(took_s)
        if isinstance(result.outcome, Resync):
            self.counters.draft_resyncs += 1
            self._leave_draft_worker(session, now, release=False)
            return
        lease.held_len = max(lease.held_len, result.fence.base_len)
        if waited:
            session.network_us += _network_us(took_s, result.timing)
            fits = len(result.outcome.tokens) <= session.asked
            proposal = _within(result.outcome, session.model.vocab_size) if fits else EMPTY_PROPOSAL
            self._drafted(session, proposal, now)
        else:
            self._in_vain(result.outcome)

    def _in_vain(self, outcome: Proposal | Resync) -> None:
        """Drafts came that no round waits for."""
        if isinstance(outcome, Proposal):
            self.counters.late_draft_tokens += len(outcome.tokens)

    def _drafted(self, session: Session, proposal: Proposal, now: float) -> None:
        """The drafts are there, or no longer waited for."""
        assert session.verifier is not None, "a session drafts only while a verifier holds it"
        session.proposal, session.ready_at = proposal, now
        session.enter(Phase.READY)
        self.cohorts[session.verifier.worker].ready(session.session_id, now)

    def _dispatch(self, now: float) -> None:
        """Send the batches that are due."""
        for address, cohorts in self.cohorts.items():
            for batch in cohorts.due(now):
                self.counters.verify_batches += 1
                self.counters.verify_batch_sessions += len(batch)
                tasks = [self._verify(self.sessions[session_id], cohorts, now) for session_id in batch]
                if not any(task.proposal.tokens for task in tasks):
                    cohorts.draft_s.add(0.0)
                self._ready.verifies[address].extend(tasks)

    @staticmethod
    def _verify(session: Session, cohorts: Cohorts, now: float) -> VerifyTask:
        assert session.verifier is not None, "a session is ready only while a verifier holds it"
        session.enter(Phase.VERIFYING)
        session.sent = now
        session.verify = session.fence(session.verifier)
        feed = session.draft.feed if session.draft is not None else None
        off = session.draft is not None and not session.draft.max_k
        rests = off or (session.controller is not None and not session.controller.speculates)
        if feed is not None and session.spec.speculation.mode is SpeculationMode.AUTO:
            rests = rests or cohorts.costs.compute_bound
        return VerifyTask(session.verify, session.proposal, session.trace, feed, rests)

    def verdicts(self, address: str, results: Sequence[VerifyResult], step: StepReport, now: float) -> None:
        """A verifier's message."""
        verifier, cohorts = self.workers.verifiers.get(address), self.cohorts.get(address)
        if verifier is not None:
            verifier.heard_at, verifier.step = now, step
        if cohorts is not None and step.duration_us:
            cohorts.observe_step(step.sessions, step.tokens, step.duration_us / 1e6)
        for result in results:
            self._guarded(self._on_verdict, result, now)
        self._dispatch(now)

    def _on_verdict(self, session: Session, result: VerifyResult, now: float) -> None:
        """Only the answer to the round under way counts."""
        if session.phase is not Phase.VERIFYING or result.fence != session.verify:
            self.counters.ignored_messages += 1
            return
        outcome = result.outcome
        if isinstance(outcome, Resync):
            if outcome.reason is ResyncReason.STALE_LEASE:
                self._fail(session, StaleLease(f"session {session.session_id} goes on under a newer lease"))
            elif outcome.reason is ResyncReason.DEAD_END:
                self._fail(session, dead_end(session.output_len))
            else:
                if outcome.reason is ResyncReason.FAILED:
                    assert session.verifier is not None, "a session is verified only while a verifier holds it"
                    session.failed_on.add(session.verifier.worker)
                self._again(session, now)
        elif not _answers(outcome, session.proposal):
            self._again(session, now)
        else:
            self._commit(session, outcome, result.timing, now)

    def _commit(self, session: Session, verdict: Verdict, timing: Timing, now: float) -> None:
        proposal, by_verifier = session.proposal, verdict.drafter  # by itself, what it verified
        drafted = len(proposal.tokens) + (verdict.verify_len if by_verifier else 0)
        committed = Committed(
            index=session.output_len,
            verdict=verdict,
            round_id=session.round_id,
            lease_epoch=session.epoch,
            drafted=drafted,
            drafter=by_verifier or proposal.drafter,
            proposer_model_id=by_verifier or proposal.proposer_model_id,
            confidence=() if by_verifier else proposal.confidence,
        )
        session.tokens.extend(verdict.tokens)
        session.digest.extend(verdict.tokens)
        session.stats.add(verdict, drafted, session.missed)
        session.strikes = 0
        session.refused.clear()
        session.rounds_on_verifier += 1
        self._ready.events.append((session.session_id, committed))
        self._count(session, committed, timing, now)
        self._learn(session, verdict, _network_us(now - session.sent, timing) / 1e6)
        if verdict.finish is None:
            self._begin(session, now)
            return
        self.counters.answers_completed += 1
        completed = Completed(
            finish=verdict.finish,
            prompt_tokens=len(session.spec.prompt),
            completion_tokens=session.output_len,
            stats=session.stats,
            waits=session.waits,
        )
        self._ready.events.append((session.session_id, completed))
        self._end(session)

    def _count(self, session: Session, committed: Committed, timing: Timing, now: float) -> None:
        """Where the round's time went, for the answer, the counters and observers."""
        verify_s = now - session.sent
        draft_us, verify_us = int((session.ready_at - session.began) * 1e6), int(verify_s * 1e6)
        session.network_us += _network_us(verify_s, timing)
        session.total_draft_us += draft_us
        session.total_verify_us += verify_us
        session.total_network_us += session.network_us
        counters, verdict = self.counters, committed.verdict
        counters.rounds += 1
        counters.committed_tokens += len(verdict.tokens)
        counters.drafted_tokens += committed.drafted
        counters.verified_tokens += verdict.verify_len
        counters.accepted_tokens += verdict.accepted
        counters.missed_drafts += session.missed
        counters.draft_wait_us += draft_us
        counters.verify_wait_us += verify_us
        counters.network_us += session.network_us
        since_s, session.since = now - session.since, now
        if not self._observers:
            return
        fact = RoundFact(
            session_id=session.session_id,
            trace=session.trace,
            round_id=session.round_id,
            lasted_s=now - session.began,
            committed=committed,
            missed_draft=session.missed,
            waits=Waits(draft_us, verify_us, 0, session.network_us),
            draft_worker=session.draft.worker if session.draft is not None else "",
            verifier=session.verifier.worker if session.verifier is not None else "",
            chosen_for=session.verifier.chosen_for if session.verifier is not None else 0,
            since_s=since_s,
            pairing=session.pairing,
        )
        self._tell(fact)

    def _learn(self, session: Session, verdict: Verdict, verify_network_s: float) -> None:
        """What a round says of what rounds cost, and of whether its drafts paid."""
        assert session.verifier is not None, "a session is verified only while a verifier holds it"
        cohorts = self.cohorts[session.verifier.worker]
        cohorts.network_s.add(verify_network_s)
        if session.controller is None or not session.asked or session.spec.speculation.mode is not SpeculationMode.AUTO:
            return
        # The verifier's own drafts say nothing about the drafter.
        verified, accepted = (0, 0) if verdict.drafter else (verdict.verify_len, verdict.accepted)
        drafted = DraftedRound(session.ready_at - session.began, verified, accepted, bool(session.proposal.confidence))
        session.controller.observe(drafted, cohorts.costs)

    def _lost_round(self, session: Session) -> None:
        """A round has no verdict, and never will. Workers' spans of it keep their parent."""
        if self._observers and session.phase in {Phase.DRAFTING, Phase.READY, Phase.VERIFYING}:
            self._tell(RoundFact(session.session_id, session.trace, session.round_id, None))

    def _tell(self, fact: RoundFact) -> None:
        for observer in self._observers:
            observer(fact)

    # Time -----------------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Time has passed: go on without late drafts, send batches that are due, run the timers that are."""
        for cohorts in self.cohorts.values():
            for session_id in cohorts.expired(now):
                session = self.sessions[session_id]
                if session.phase is Phase.DRAFTING:  # else it has left its draft worker with one before it
                    self._missed(session, now)
        while self._timers and self._timers[0][0] <= now:
            _, _, act = heapq.heappop(self._timers)
            try:
                act(now)
            except Exception:
                log.exception("a timer: a bug")
        self._dispatch(now)

    def _at(self, moment: float, act: Callable[[float], None]) -> None:
        """Have ``tick`` call ``act`` at a moment, or soon after."""
        self._set += 1
        heapq.heappush(self._timers, (moment, self._set, act))

    def _missed(self, session: Session, now: float) -> None:
        """A draft did not come in time: the round goes on without it."""
        session.missed = True
        session.pending_draft.missed()
        assert session.verifier is not None, "a session drafts only while a verifier holds it"
        self.cohorts[session.verifier.worker].draft_s.add(now - session.began)
        self._drafted(session, EMPTY_PROPOSAL, now)
        worker = self.workers.draft_workers.get(session.draft.worker) if session.draft is not None else None
        if worker is None or not worker.breaker.missed(session.pending_draft.asked_at, now):
            return
        if self.workers.better_draft_exists(worker.address, session.model, session.spec.drafter):
            for session_id in sorted(worker.sessions):
                self._leave_draft_worker(self.sessions[session_id], now, release=True)

    def charge(self, session_ids: Iterable[str], start: float) -> None:
        """Count the router's own time since ``start``, by the ``perf`` clock, as spent on these sessions."""
        spent_us = (self.perf() - start) * 1e6
        self.counters.router_us += spent_us
        sessions = list(filter(None, map(self.sessions.get, session_ids)))
        for session in sessions:
            session.total_router_us += spent_us / len(sessions)

    def _guarded(self, act: Callable[[Session, R, float], None], result: R, now: float) -> None:
        """Hand a result to its session. One that our own code breaks on ends, and no other."""
        session = self.sessions.get(result.fence.session_id)
        if session is None:
            self.counters.ignored_messages += 1
            return
        try:
            act(session, result, now)
        except Exception:
            log.exception("session %s: a bug", session.session_id)
            if session.session_id in self.sessions:
                self._fail(session, PacelineError("internal error; the router's log has the details"))


def round_trace(trace: Trace, round_id: int) -> Trace:
    """The trace context of a round's span: a child of the request's, with an id that follows from both.

    So the span can be made when the round is over, and not at all for requests that are not sampled.
    """
    version, trace_id, parent, flags = trace.traceparent.split("-") if trace.traceparent else ("", "", "", "0")
    if not int(flags, 16) & 1:
        return trace
    span = (int(parent, 16) + round_id * 0x9E3779B97F4A7C15) & (2**64 - 1) or 1
    return Trace(f"{version}-{trace_id}-{span:016x}-{flags}", trace.tracestate)


def _answers(verdict: Verdict, proposal: Proposal) -> bool:
    """Whether a verdict can be one on a proposal. A verifier that commits nothing isn't asked for ever."""
    fits = bool(verdict.drafter) or verdict.verify_len <= len(proposal.tokens)
    return fits and len(verdict.tokens) <= verdict.verify_len + 1 and bool(verdict.tokens or verdict.finish)


def _network_us(round_trip_s: float, timing: Timing) -> int:
    return max(0, int(round_trip_s * 1e6) - timing.residence_us)


def _within(proposal: Proposal, vocab_size: int) -> Proposal:
    """The proposal, cut before the first id that is no token of the target.

    Drafts that come with distributions are left as they are: cutting one off for what it is would be biased, and the
    target rejects it in place.
    """
    if proposal.distributions or max(proposal.tokens, default=0) < vocab_size:
        return proposal
    keep = next(place for place, token in enumerate(proposal.tokens) if token >= vocab_size)
    return proposal.prefix(keep)
