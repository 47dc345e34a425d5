"""The verifier's core and its seam to engines: sessions are opened, verified in rounds and closed.

    open ─▶ session ─▶ submit(round) ─▶ (the engine runs a step) ─▶ complete ─▶ verdicts
                 ▲          │ repeat, resync: returned at once     │
                 └──────────┴── release, drop_router, expire ◀─────┘ fail: the step's sessions must be reopened

While a session has credit, ``complete`` begins its next round, with drafts from its buffer (``receive_trees``).

``Verifier`` fences rounds and commits tokens in the same way for every engine. A subclass decides who schedules steps
and owns the KV cache: ``native.verifier`` does both itself, and ``delegating.verifier`` leaves them to an engine such
as vLLM. None of them has I/O, a clock or threads.

An error in one session, here or in the engine, ends only that session: it is dropped, and its round gets a resync with
the reason FAILED. All methods of this class may be called while a step runs.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Protocol

from paceline.common.runtime.threads.failure_isolation import as_error
from paceline.common.types.draft_tree import Trees
from paceline.common.types.facts import StepPart, StepRun
from paceline.common.types.messages import (
    Fence,
    Resync,
    ResyncReason,
    SessionOpen,
    StepReport,
    Timing,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.engine.interface import EngineInfo
from paceline.engine.sampling.logits_processors import GrammarState
from paceline.speculation.draft_buffer import NO_CHAIN, Chain, rows_by_lease
from paceline.speculation.learned_cost import LearnedCostCurve
from paceline.speculation.tree_timing import DraftRoundTrip
from paceline.text.output_processor import Detokenizer
from paceline.verifier.feeds import FeatureFeeds
from paceline.verifier.ledger import unknown_session_resync
from paceline.verifier.session_table import SessionTable
from paceline.verifier.sessions import (
    PendingRound,
    VerifierLimits,
    VerifierSession,
)


class SessionEnd(Protocol):
    def __call__(self, session: VerifierSession, *, failed: bool) -> None:
        """Called when a session's output finishes, and when it is dropped or replaced, so up to twice."""


def _ignore_end(session: VerifierSession, *, failed: bool) -> None:
    """Do nothing."""


class StepOutput:
    """What a step did. A round has no result while its prefill continues, or if its session is gone."""

    __slots__ = ("by_router", "num_rounds", "parts")

    def __init__(self, num_rounds: int) -> None:
        self.num_rounds = num_rounds  # that took part
        self.by_router: defaultdict[str, list[VerifyResult]] = defaultdict(list)
        self.parts: list[StepPart] = []  # of the traced rounds

    @property
    def results(self) -> list[VerifyResult]:
        return [result for results in self.by_router.values() for result in results]

    def add(self, session: VerifierSession, pending: PendingRound, num_rows: int, resync: Resync | None = None) -> None:
        """Record a round that committed nothing."""
        if resync is not None:
            self.by_router[session.router_id].append(VerifyResult(session.ledger.with_digest(pending.fence), resync))
        if pending.is_traced:
            self.parts.append(session.trace_part(pending, num_rows, None))

    def as_run(self, report: StepReport, model_id: str, start_ns: int, end_ns: int, error: str = "") -> StepRun:
        """Describe the step for traces and metrics."""
        parts = tuple(self.parts)
        return StepRun(step=report, model_id=model_id, start_ns=start_ns, end_ns=end_ns, parts=parts, error=error)


class Verifier(ABC):
    """All sessions of one target model.

    Args:
        detokenizer: Creates the detokenizer for the output of a given prompt.
        cost_curve: Measured (tokens, seconds) of steps. If it is empty, the curve is learned while serving.
    """

    def __init__(
        self,
        info: EngineInfo,
        *,
        limits: VerifierLimits,
        incarnation: str,
        detokenizer: Callable[[Sequence[int]], Detokenizer],
        cost_curve: Sequence[tuple[int, float]] = (),
    ) -> None:
        self.info = info
        self.limits = limits
        self.incarnation = incarnation
        self.feeds = FeatureFeeds(info.features, info.feature_dtype)
        self.on_end: SessionEnd = _ignore_end
        self._table = SessionTable(info, limits, detokenizer)
        self._curve = LearnedCostCurve(cost_curve)
        self._draft_round_trip = DraftRoundTrip()
        self._loading_kv: set[str] = set()  # session ids
        self._num_steps = 0
        self._step_ended_s = 0.0

    @property
    def sessions(self) -> int:
        return len(self._table)

    @property
    def step_costs(self) -> tuple[tuple[int, float], ...]:
        """The (tokens, seconds) of steps, as learned so far."""
        return self._curve.knots()

    @property
    @abstractmethod
    def num_used_kv_tokens(self) -> int:
        """The number of KV cache positions allocated to sessions."""

    @property
    @abstractmethod
    def num_waiting_rounds(self) -> int:
        """The number of rounds that wait for a step."""

    def begin_kv_load(self, session_id: str) -> None:
        """Keep a new session out of steps until ``end_kv_load``, while its prefix is loaded from a cache tier."""
        self._loading_kv.add(session_id)

    def end_kv_load(self, session_id: str) -> None:
        self._loading_kv.discard(session_id)

    def session(self, session_id: str) -> VerifierSession | None:
        return self._table.get(session_id)

    def tokens(self, session_id: str) -> tuple[int, ...] | None:
        """Return a session's prompt and committed tokens, or None if it is not open."""
        session = self._table.get(session_id)
        return tuple(session.ledger.tokens) if session else None

    def image_digests(self) -> set[bytes]:
        """Return the images of the open sessions."""
        return {image.digest for session in self._table for image in session.ledger.opening.images}

    def open(self, opening: SessionOpen, now: float, grammar: GrammarState | None = None) -> bool:
        """Open a session as ``SessionTable.open`` does. Return False if this lease was already open."""
        existing = self._table.get(opening.session_id)
        replaced = self._table.open(opening, now, grammar)
        session = self._table.get(opening.session_id)
        if session is not None and session is not existing:
            self.feeds.drop(opening.session_id)
            self.feeds.set_computed(opening.session_id, 0)
        if replaced is not None:
            self._on_replace(replaced)
            self.on_end(replaced, failed=False)
        return session is not existing

    def release(self, session_id: str, lease_epoch: int) -> bool:
        """Drop a session unless it is open under a newer lease epoch. Return whether it was dropped."""
        session = self._table.get(session_id)
        if session is None or lease_epoch < session.ledger.lease_epoch:
            return False
        self._drop([session])
        return True

    def drop_router(self, router_id: str) -> int:
        """Drop all sessions of a router and return their number."""
        return self._drop([session for session in self._table if session.router_id == router_id])

    def expire(self, now: float, ttl_s: float | None = None) -> int:
        """Drop sessions idle for longer than ``ttl_s`` (default: the session TTL) and return their number."""
        cutoff_s = now - (self.limits.session_ttl_s if ttl_s is None else ttl_s)
        return self._drop([s for s in self._table if s.round is None and s.last_active_s < cutoff_s])

    def pending_session_ids(self, router_id: str) -> list[str]:
        """Return the router's sessions that have a round queued or in the running step."""
        return [s.session_id for s in self._table if s.round is not None and s.router_id == router_id]

    def submit(self, router_id: str, task: VerifyTask, now: float) -> VerifyResult | None:
        """Submit a round. Return its result if that is known now, or None if a step will produce it.

        A duplicate of a pending round gets no result of its own. A newer round replaces one that has not been sampled
        yet. A round after the end of the output gets an empty verdict with the finish reason.
        """
        fence = task.fence
        session = self._table.get(fence.session_id)
        if task.is_update:
            if session is not None and session.router_id == router_id:
                self._update(session, task)
            return None
        if session is None:
            return VerifyResult(fence, unknown_session_resync(fence, self.incarnation))
        return self._start_round(session, router_id, task, now)

    def receive_trees(self, router_id: str, trees: Trees, now: float) -> list[VerifyResult]:
        """Replace the sessions' trees. Return the results of any sessions whose grammar fails on the new drafts."""
        if trees.echo_us:
            self._draft_round_trip.observe(trees.echo_us, now)
        failures = []
        for (session_id, lease_epoch), rows in rows_by_lease(trees).items():
            session = self._table.get(session_id)
            if session is None or session.router_id != router_id or session.ledger.lease_epoch != lease_epoch:
                continue
            session.buffer.replace_rows(rows)
            if failure := self._on_tree(session):
                failures.append(failure)
        return failures

    def check_integrity(self) -> None:
        self._table.check_integrity()
        self.feeds.check_integrity()

    @abstractmethod
    def _on_round(self, session: VerifierSession) -> None:
        """Queue a session that had no pending round and now has one."""

    @abstractmethod
    def _may_commit(self, session: VerifierSession) -> bool:
        """Return whether the running step may commit tokens for the session."""

    @abstractmethod
    def _on_replace(self, session: VerifierSession) -> None:
        """Release the resources of a session that a newer lease has replaced."""

    @abstractmethod
    def _on_close(self, session: VerifierSession, *, failed: bool) -> None:
        """Release the resources of a dropped session. If it ``failed``, its KV cache entries may be corrupt."""

    def _on_tree(self, session: VerifierSession) -> VerifyResult | None:
        """Give a round that has not begun the drafts of its session's new tree. Return its result if that fails."""
        pending = session.round
        if pending is None or pending.started_s is not None or self._may_commit(session):
            return None
        return self._choose_drafts(session, pending)

    def _start_round(
        self, session: VerifierSession, router_id: str, task: VerifyTask, now: float
    ) -> VerifyResult | None:
        fence = task.fence
        if router_id != session.router_id:  # another router holds the lease
            return _resync(session, fence, ResyncReason.STALE_LEASE)
        session.touch(now)
        if session.round is not None and session.ledger.is_same_round(session.round.fence, fence):
            return None
        admission = session.ledger.admit(fence, self.incarnation)
        if isinstance(admission, Resync):
            return VerifyResult(fence, admission)
        if admission is not None:
            return VerifyResult(fence, admission, continues=session.round is not None)
        if session.output.finish is not None:
            verdict = Verdict((), (), 0, 0, finish=session.output.finish, verifier_model_id=self.info.model_id)
            return VerifyResult(fence, verdict)
        self.feeds.set_feed(fence.session_id, task.feed, deferred=task.features_later)
        return self._enqueue(session, task, now)

    def _enqueue(self, session: VerifierSession, task: VerifyTask, now: float) -> VerifyResult | None:
        fence = task.fence
        pending = session.round
        if pending is not None:
            if fence.round_id <= pending.fence.round_id:
                return _resync(session, fence, ResyncReason.OLD_ROUND)
            if self._may_commit(session):
                # The running step may commit tokens, so this round's prefix would be stale.
                return _resync(session, fence, ResyncReason.PREFIX_MISMATCH)
        session.round = PendingRound(task, now)
        failure = self._choose_drafts(session, session.round)
        if pending is None and failure is None:
            self._on_round(session)
        return failure

    def _update(self, session: VerifierSession, task: VerifyTask) -> None:
        """Apply new credit. A session that has stopped stays so: its verdict told the router."""
        fence = task.fence
        is_this_lease = (fence.incarnation, fence.lease_epoch) == (self.incarnation, session.ledger.lease_epoch)
        if not is_this_lease or session.round is None or not session.round.credit.update(task):
            return
        self.feeds.set_feed(fence.session_id, task.feed, deferred=task.features_later)
        if not session.ledger.has_prefix(fence):
            session.round.credit.end()  # the router's next task is fenced, and gets a resync

    def _choose_drafts(self, session: VerifierSession, pending: PendingRound) -> VerifyResult | None:
        try:
            session.choose_drafts(pending, self.limits.max_draft_tokens, self.info.vocab_size)
        except BaseException as error:  # noqa: BLE001  # a grammar error fails only this session
            return VerifyResult(session.ledger.with_digest(pending.fence), self._fail_session(session, error))
        return None

    def _fail_session(self, session: VerifierSession, caught: BaseException) -> Resync:
        cause = as_error(caught)
        self._drop([session], failed=True)
        return Resync(ResyncReason.FAILED, len(session.ledger.tokens), cause)

    def _end_round(
        self,
        session: VerifierSession,
        outcome: Verdict | Resync,
        timing: Timing,
        num_rows: int,
        output: StepOutput,
        *,
        next_chain: Chain | None = None,
    ) -> bool:
        """Add a round's result to ``output``. Begin the next round if there is credit, and return whether there is.

        ``next_chain`` is that round's drafts, if its step is already running.
        """
        pending = session.round
        assert pending is not None, session.session_id
        fence = pending.fence
        verdict = outcome if isinstance(outcome, Verdict) else None
        session.last_active_s = self._step_ended_s
        if session.cache_load_s is not None:
            timing = session.report_cache_load(timing)
        if pending.is_traced:
            output.parts.append(session.trace_part(pending, num_rows, verdict))
        if session.output.finish is not None:  # a finished request needs no more drafts
            self.feeds.drop(session.session_id)
            self.on_end(session, failed=False)
        elif self.info.features:
            self.feeds.set_computed(session.session_id, session.num_computed_tokens)
        results = output.by_router[session.router_id]
        if verdict is None or verdict.finish is not None or fence.round_id >= pending.credit.last_round:
            session.round = None
            results.append(VerifyResult(session.ledger.with_digest(fence), outcome, timing))
            return False
        pending.advance(session.ledger, next_chain or NO_CHAIN, self._step_ended_s)
        if next_chain is None and (failure := self._choose_drafts(session, pending)):
            results.append(VerifyResult(session.ledger.with_digest(fence), failure.outcome, timing))
            return False
        results.append(VerifyResult(fence, outcome, timing, True))
        return True

    def _fail_step(self, rows: Sequence[tuple[VerifierSession, int]]) -> StepOutput:
        """Drop a failed step's sessions, given with their numbers of rows."""
        output = StepOutput(len(rows))
        for session, num_rows in rows:
            assert session.round is not None, session.session_id
            resync = None
            if session.is_open:
                self._drop([session], failed=True)
                resync = Resync(ResyncReason.UNKNOWN_SESSION)
            output.add(session, session.round, num_rows, resync)
        return output

    def _drop(self, sessions: Sequence[VerifierSession], *, failed: bool = False) -> int:
        for session in sessions:
            self.feeds.drop(session.session_id)
            self._table.remove(session)
            self._on_close(session, failed=failed)
            self.on_end(session, failed=failed)
        return len(sessions)


def _resync(session: VerifierSession, fence: Fence, reason: ResyncReason) -> VerifyResult:
    return VerifyResult(fence, Resync(reason, len(session.ledger.tokens)))
