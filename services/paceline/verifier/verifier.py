"""The verifier's core and its seam to engines: sessions are opened, verified in rounds and closed.

    open ─▶ session ─▶ submit(round) ─▶ plan ─▶ (the engine runs the step) ─▶ complete ─▶ verdicts
                 ▲          │ repeat, resync: returned at once     │
                 └──────────┴── release, drop_router, expire ◀─────┘ fail: the step's sessions must be reopened

While a session has credit, ``complete`` queues its next round, with drafts from its buffer (``receive_trees``).

``Verifier`` fences rounds and commits tokens in the same way for every engine. A subclass decides who schedules steps
and owns the KV cache: ``native.verifier`` does both itself, and ``delegating.verifier`` leaves them to an engine such
as vLLM. None of them has I/O, a clock or threads.

An error in one session, here or in the engine, ends only that session: it is dropped, and its round gets a resync with
the reason FAILED. All other methods may be called while a step runs, between ``plan`` and ``complete`` or ``fail``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from paceline.engine.interface import EngineInfo, SliceResult
from paceline.runtime.failure_isolation import panics_as_errors
from paceline.sampling.logits_processors import GrammarState
from paceline.sampling.sampler import NO_TOKEN
from paceline.speculation.learned_cost import LearnedCostCurve
from paceline.speculation.tree_timing import DraftRoundTrip
from paceline.text.output_processor import Detokenizer
from paceline.types.draft_tree import Trees
from paceline.types.facts import StepPart
from paceline.types.messages import (
    Fence,
    Resync,
    ResyncReason,
    SessionOpen,
    StepReport,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.verifier.credit import Credit
from paceline.verifier.feeds import FeatureFeeds
from paceline.verifier.session_table import SessionTable
from paceline.verifier.sessions import (
    PendingRound,
    Repeat,
    VerifierLimits,
    VerifierSession,
    unknown_session_resync,
)

PlanT = TypeVar("PlanT")
ResultT = TypeVar("ResultT")

SESSIONS_PER_MERGED_ROUND = 2
MAX_HOLD_S = 1.0


class RoundOutput:
    """What a step did for one round. ``result`` is None during a prefill, while held, or if the session is gone."""

    __slots__ = ("_num_rows", "_pending", "_session", "result")

    def __init__(
        self,
        session: VerifierSession,
        pending: PendingRound,
        num_rows: int,
        outcome: Verdict | Resync | None,
        now: float,
    ) -> None:
        self.result: VerifyResult | None = None
        if outcome is not None:
            continues = session.round is not None and isinstance(outcome, Verdict)
            self.result = VerifyResult(pending.task.fence, outcome, pending.timing(now), continues)
        self._session = session
        self._pending = pending
        self._num_rows = num_rows

    @property
    def router_id(self) -> str:
        return self._session.router_id

    @property
    def router_lags(self) -> bool:
        """Whether the renewal of the session's credit is overdue."""
        return self._pending.task.fence.round_id > self._pending.credit.lag_round

    @property
    def is_traced(self) -> bool:
        return bool(self._pending.task.trace.traceparent)

    @property
    def part(self) -> StepPart:
        """Built on demand, because most rounds are not traced."""
        verdict = self.result.outcome if self.result and isinstance(self.result.outcome, Verdict) else None
        return self._session.trace_part(self._pending, self._num_rows, verdict)


class Verifier(ABC, Generic[PlanT, ResultT]):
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
        self._table = SessionTable(info, limits, detokenizer)
        self._curve = LearnedCostCurve(cost_curve)
        self._draft_round_trip = DraftRoundTrip()
        self._step_ended_s = 0.0

    @property
    def sessions(self) -> int:
        return len(self._table)

    @property
    @abstractmethod
    def num_used_kv_tokens(self) -> int:
        """The number of KV cache positions allocated to sessions."""

    @property
    @abstractmethod
    def num_waiting_rounds(self) -> int:
        """The number of rounds that wait for a step."""

    def tokens(self, session_id: str) -> tuple[int, ...] | None:
        """Return a session's prompt and committed tokens, or None if it is not open."""
        session = self._table.get(session_id)
        return tuple(session.ledger.tokens) if session else None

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
        for update in trees.updates():
            session = self._table.get(update.session_id)
            if session is None or session.router_id != router_id or session.ledger.lease_epoch != update.lease_epoch:
                continue
            session.buffer.replace(update.id, update.tree)
            pending = session.round
            if pending is not None and (pending.started_s is not None or self._may_commit(session)):
                continue
            session.buffer.reserve(session.ledger.tokens)  # replaces the choice for a follow-up step that it left
            if pending and (failure := self._set_round(session, pending.task, pending.credit, pending.arrived_s)):
                failures.append(failure)
        return failures

    def decode_wait_s(self, now: float) -> float:
        """Return how long the next step should wait for rounds that are still in flight from routers."""
        return 0.0

    @abstractmethod
    def plan(self, now: float) -> PlanT | None:
        """Return the next step, if there is work. The previous step must have been completed or failed."""

    @abstractmethod
    def complete(self, plan: PlanT, result: ResultT, now: float) -> list[RoundOutput]:
        """Commit a step's samples, except for sessions that were released or replaced while it ran."""

    @abstractmethod
    def fail(self, plan: PlanT, now: float) -> list[RoundOutput]:
        """Drop the sessions of a step in which the engine failed, because their KV cache contents are unknown."""

    @abstractmethod
    def report(self, plan: PlanT, duration_s: float) -> StepReport:
        """Describe the step that was last completed or failed. The next one may already be running."""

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

    def _start_round(
        self, session: VerifierSession, router_id: str, task: VerifyTask, now: float
    ) -> VerifyResult | None:
        fence = task.fence
        if router_id != session.router_id:  # another router holds the lease
            return _resync(session, fence, ResyncReason.STALE_LEASE)
        session.touch(now)
        if session.round is not None and fence == session.round.fence:
            return None
        admission = session.ledger.admit(fence, self.incarnation)
        if isinstance(admission, Resync):
            return VerifyResult(fence, admission)
        if isinstance(admission, Repeat):
            return VerifyResult(fence, admission.verdict, continues=session.round is not None)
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
        failure = self._set_round(session, task, Credit(task), now)
        if pending is None and failure is None:
            self._on_round(session)
        return failure

    def _update(self, session: VerifierSession, task: VerifyTask) -> None:
        """Apply new credit. A session that has stopped stays so: its verdict told the router."""
        fence = task.fence
        is_this_lease = (fence.incarnation, fence.lease_epoch) == (self.incarnation, session.ledger.lease_epoch)
        if is_this_lease and session.round is not None and session.round.credit.update(task):
            self.feeds.set_feed(fence.session_id, task.feed, deferred=task.features_later)

    def _set_round(self, session: VerifierSession, task: VerifyTask, credit: Credit, now: float) -> VerifyResult | None:
        try:
            with panics_as_errors():
                session.begin_round(task, credit, now, self.info, self.limits.max_draft_tokens)
        except Exception as error:  # noqa: BLE001  # a grammar error fails only this session
            return VerifyResult(task.fence, self._fail_session(session, error))
        return None

    def _fail_session(self, session: VerifierSession, cause: Exception) -> Resync:
        self._drop([session], failed=True)
        return Resync(ResyncReason.FAILED, len(session.ledger.tokens), cause)

    def _commit(
        self, session: VerifierSession, pending: PendingRound, num_drafts: int, result: SliceResult, now: float
    ) -> Verdict | Resync | None:
        """Commit a round's samples, and begin the next if there is credit. Return None if its verdict is held."""
        outcome: Verdict | Resync | None
        if pending.may_merge and (token := result.samples[0]) != NO_TOKEN:
            hold = self._may_hold(pending, now) and not session.buffer.chain(session.ledger.tokens, (token,)).length
            outcome = session.commit_merged(pending, token, self.info.model_id, hold=hold)
        else:
            outcome = session.commit(pending, num_drafts, result, self.info.model_id)
        if outcome is None:
            self._on_round(session)
            return None
        session.end_round()
        if session.output.finish is None:
            self.feeds.set_computed(session.session_id, session.num_computed_tokens)
            if isinstance(outcome, Verdict) and not pending.is_last_on_credit:
                credit, ledger = pending.credit, session.ledger
                fence = ledger.fence_after(pending.fence, outcome.num_rounds)
                task = VerifyTask(fence, trace=credit.next_trace(pending.task.trace))
                session.begin_round(task, credit, now, self.info, self.limits.max_draft_tokens)
                self._on_round(session)
        else:  # a finished request needs no more drafts
            self.feeds.drop(session.session_id)
        return outcome

    def _may_hold(self, pending: PendingRound, now: float) -> bool:
        """Merging rounds saves CPU time that only a large batch of short steps lacks, and it delays draft requests."""
        limit = min(pending.credit.max_merged_rounds, len(self._table) // SESSIONS_PER_MERGED_ROUND)
        return pending.num_held + 1 < limit and not pending.is_last_on_credit and now - pending.arrived_s < MAX_HOLD_S

    def _is_open(self, session: VerifierSession) -> bool:
        return self._table.get(session.session_id) is session

    def _drop(self, sessions: Sequence[VerifierSession], *, failed: bool = False) -> int:
        for session in sessions:
            self.feeds.drop(session.session_id)
            self._table.remove(session)
            self._on_close(session, failed=failed)
        return len(sessions)


def _resync(session: VerifierSession, fence: Fence, reason: ResyncReason) -> VerifyResult:
    return VerifyResult(fence, Resync(reason, len(session.ledger.tokens)))
