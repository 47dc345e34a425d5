"""The verifier's core: accepts rounds, plans steps and commits their results. No I/O, clock or threads.

    open ─▶ session ─▶ submit(round) ─▶ plan ─▶ (the engine runs the step) ─▶ complete ─▶ verdicts
                 ▲          │ repeat, resync: returned at once     │
                 └──────────┴── release, drop_router, expire ◀─────┘ fail: the step's sessions must be reopened

An error in one session, here or in the engine, ends only that session: it is dropped, its KV pages are not cached,
and its round gets a resync with the reason FAILED.

All other methods may be called while a step runs, between ``plan`` and ``complete`` or ``fail``. Only ``plan``
allocates KV pages and preempts; the pages of sessions outside the running step may be freed at any time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from paceline.engine.interface import EngineInfo, SliceResult, StepPlan, StepResult
from paceline.rounds.cost import CostCurve
from paceline.runtime.failure_isolation import panics_as_errors
from paceline.sampling.logits_processors import GrammarState
from paceline.text.output_processor import Detokenizer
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
from paceline.verifier.feeds import FeatureFeeds
from paceline.verifier.schedule import FairQueue, PrefillPacer, TokenAllocation, schedule_step
from paceline.verifier.sessions import (
    KvAllocator,
    PendingRound,
    Repeat,
    SessionTable,
    VerifierLimits,
    VerifierSession,
    to_us,
    unknown_session_resync,
)


class RoundOutput(NamedTuple):
    router_id: str
    result: VerifyResult | None  # None if the prefill continues or the session is gone
    part: StepPart


class _BatchEntry(NamedTuple):
    session: VerifierSession
    round: PendingRound
    allocation: TokenAllocation

    def output(self, outcome: Verdict | Resync | None, now: float) -> RoundOutput:
        result = VerifyResult(self.round.fence, outcome, self.round.timing(now)) if outcome else None
        part = self.session.trace_part(self.round, self.allocation, outcome if isinstance(outcome, Verdict) else None)
        return RoundOutput(self.session.router_id, result, part)


class Verifier:
    """Schedules all sessions of one target model.

    Args:
        detokenizer: Creates the detokenizer for the output of a given prompt.
        cost_curve: Measured (tokens, seconds) of steps. If empty, the curve is learned while serving.
    """

    def __init__(
        self,
        kv: KvAllocator,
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
        self._kv = kv
        self._pacer = PrefillPacer(CostCurve(cost_curve), limits.max_itl_s)
        self._table = SessionTable(kv, info, limits, detokenizer, partial(self.feeds.set_computed, num_tokens=0))
        self._queue = FairQueue()
        self._plan: StepPlan | None = None  # the running step
        self._batch: dict[str, _BatchEntry] = {}  # its rounds by session id, in the plan's order
        self._num_steps = 0
        self._loading_kv: set[str] = set()

    @property
    def sessions(self) -> int:
        return len(self._table)

    @property
    def num_used_kv_tokens(self) -> int:
        """The number of KV cache positions allocated to sessions."""
        return self._kv.num_used_kv_tokens

    @property
    def num_waiting_rounds(self) -> int:
        return len(self._queue)

    def tokens(self, session_id: str) -> tuple[int, ...] | None:
        """Return a session's prompt and committed tokens, or None if it is not open."""
        session = self._table.get(session_id)
        return tuple(session.ledger.tokens) if session else None

    def tenant(self, session_id: str) -> str | None:
        session = self._table.get(session_id)
        return session.ledger.opening.tenant if session else None

    def tenants_and_tokens(self) -> list[tuple[str, tuple[int, ...]]]:
        return [(session.ledger.opening.tenant, tuple(session.ledger.tokens)) for session in self._table]

    def estimate_prefill_s(self, num_tokens: int) -> float:
        return num_tokens * self._pacer.prefill_token_s()

    def open(self, opening: SessionOpen, now: float, grammar: GrammarState | None = None) -> bool:
        """Open a session as ``SessionTable.open`` does. Return False if this lease was already open."""
        existing = self._table.get(opening.session_id)
        replaced = self._table.open(opening, now, grammar)
        session = self._table.get(opening.session_id)
        if session is not None and session is not existing:
            self.feeds.drop(opening.session_id)
            self.feeds.set_computed(opening.session_id, 0)
        if replaced is not None:
            self._queue.remove(replaced.router_id, replaced.session_id)
        return session is not existing

    def begin_kv_load(self, session_id: str) -> None:
        """Keep a session out of steps until ``end_kv_load``, while its prefix is loaded from a cache tier."""
        self._loading_kv.add(session_id)

    def end_kv_load(self, session_id: str) -> None:
        self._loading_kv.discard(session_id)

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
        if session is None:
            return VerifyResult(fence, unknown_session_resync(fence, self.incarnation))
        if router_id != session.router_id:  # another router holds the lease
            return _resync(session, fence, ResyncReason.STALE_LEASE)
        session.last_active_s = now
        admission = session.ledger.admit(fence, self.incarnation)
        if isinstance(admission, Resync):
            return VerifyResult(fence, admission)
        if isinstance(admission, Repeat):
            return VerifyResult(fence, admission.verdict)
        if session.output.finish is not None:
            verdict = Verdict((), (), 0, 0, finish=session.output.finish, verifier_model_id=self.info.model_id)
            return VerifyResult(fence, verdict)
        self.feeds.set_feed(fence.session_id, task.feed, deferred=task.features_later)
        return self._enqueue(session, task, now)

    def decode_wait_s(self, now: float) -> float:
        """Return how long the next step should wait for decodes in flight: 0 unless it would be prefill-only."""
        num_queued, num_in_flight = self._table.count_decode_tokens(now)
        prefill_only = num_in_flight and not num_queued and self._schedulable()
        return self._pacer.decode_wait_s(num_in_flight) if prefill_only else 0.0

    def plan(self, now: float) -> StepPlan | None:
        """Schedule the next step, if any round can run. The previous step must have been completed or failed."""
        assert self._plan is None, f"step {self._plan.step_id} is still running"
        session_ids = self._schedulable()
        self._table.reserve_or_preempt(session_ids, now)
        entries = [self._batch_entry(session_id, now) for session_id in session_ids]
        num_queued, num_in_flight = self._table.count_decode_tokens(now)
        max_prefill_tokens = self._pacer.max_prefill_tokens(num_queued + num_in_flight, in_flight=num_in_flight > 0)
        schedule_step([entry.allocation for entry in entries], self.limits.step_tokens, max_prefill_tokens)
        self._batch = {entry.session.session_id: entry for entry in entries if entry.allocation.total_tokens}
        if not self._batch:
            return None
        self._queue.rotate()
        for session_id, entry in self._batch.items():
            self._queue.remove(entry.session.router_id, session_id)
            if entry.round.started_s is None:
                entry.round.started_s = now
        self._table.pin(self._batch.keys())
        self._num_steps += 1
        slices = (entry.session.build_slice(entry.allocation, self.info.vocab_size) for entry in self._batch.values())
        self._plan = StepPlan(self._num_steps, tuple(slices))
        return self._plan

    def complete(self, plan: StepPlan, result: StepResult, now: float) -> list[RoundOutput]:
        """Commit a step's samples, except for sessions that were released or replaced while it ran."""
        entries = self._end_step(plan)
        assert len(result.samples) == len(entries), (len(result.samples), len(entries))
        num_decode_tokens = sum(entry.allocation.total_tokens for entry in entries if entry.allocation.is_decode)
        self._pacer.observe(num_decode_tokens, plan.rows - num_decode_tokens, result.duration_s)
        outputs = []
        for entry, slice_result in zip(entries, result.by_slice(), strict=True):
            outcome: Verdict | Resync | None = None
            if self._is_current(entry):
                entry.round.step_s += result.duration_s
                try:
                    with panics_as_errors():
                        outcome = self._advance(entry, slice_result, now)
                except Exception as error:  # noqa: BLE001  # any error fails only this session
                    outcome = self._fail_session(entry.session, error)
            outputs.append(entry.output(outcome, now))
        return outputs

    def fail(self, plan: StepPlan, now: float) -> list[RoundOutput]:
        """Drop the sessions of a step in which the engine failed, because their KV cache contents are unknown."""
        outputs = []
        for entry in self._end_step(plan, failed=True):
            outcome = None
            if self._is_current(entry):
                self._drop([entry.session], failed=True)
                outcome = Resync(ResyncReason.UNKNOWN_SESSION)
            outputs.append(entry.output(outcome, now))
        return outputs

    def report(self, plan: StepPlan, duration_s: float) -> StepReport:
        return StepReport(
            step_id=plan.step_id,
            sessions=len(plan.slices),
            tokens=plan.rows,
            duration_us=to_us(duration_s),
            waiting=sum(session.round is not None and not session.running for session in self._table),
            preemptions=self._table.num_preemptions,
            recomputed_tokens=self._table.num_recomputed_tokens,
        )

    def check_integrity(self) -> None:
        self._table.check_integrity()
        self.feeds.check_integrity()
        state = f"{self.sessions} sessions, {self.num_waiting_rounds} waiting rounds, batch {sorted(self._batch)}"
        assert bool(self._batch) == (self._plan is not None), state
        num_queued = 0
        for session in self._table:
            in_batch = self._in_batch(session)
            queued = (session.router_id, session.session_id) in self._queue
            has_round = session.round is not None
            assert queued + in_batch == has_round, f"{session.session_id}: {queued=} {in_batch=} {has_round=}; {state}"
            num_queued += queued
        assert num_queued == len(self._queue), f"{num_queued=}; {state}"

    def _schedulable(self) -> list[str]:
        return [session_id for session_id in self._queue.order() if session_id not in self._loading_kv]

    def _batch_entry(self, session_id: str, now: float) -> _BatchEntry:
        session = self._table.get(session_id)
        assert session is not None, session_id
        assert session.round is not None, session_id
        allocation = TokenAllocation(session.num_uncomputed_tokens, len(session.round.drafts), session.arrival_index)
        if session.running:
            allocation.num_draft_tokens = self._table.reserve_drafts(session, allocation.num_draft_tokens)
        else:
            allocation.admit = partial(self._admit, session, now)
        return _BatchEntry(session, session.round, allocation)

    def _admit(self, session: VerifierSession, now: float, allocation: TokenAllocation) -> bool:
        """Try to admit a waiting session, and deduct its prefix cache hits from ``allocation``."""
        if not self._table.admit(session, now):
            return False
        self.feeds.set_computed(session.session_id, session.num_computed_tokens)
        allocation.num_uncomputed_tokens = session.num_uncomputed_tokens
        allocation.num_draft_tokens = self._table.reserve_drafts(session, allocation.num_draft_tokens)
        return True

    def _enqueue(self, session: VerifierSession, task: VerifyTask, now: float) -> VerifyResult | None:
        fence = task.fence
        pending = session.round
        if pending is not None:
            if fence == pending.fence:
                return None
            if fence.round_id <= pending.fence.round_id:
                return _resync(session, fence, ResyncReason.OLD_ROUND)
            if self._in_batch(session) and self._batch[session.session_id].allocation.is_sampled:
                # The running step will commit tokens, so this round's prefix is already stale.
                return _resync(session, fence, ResyncReason.PREFIX_MISMATCH)
        max_drafts = self.limits.max_draft_tokens
        try:
            with panics_as_errors():
                drafts = session.usable_drafts(task.proposal, max_drafts=max_drafts, vocab_size=self.info.vocab_size)
                forced = () if drafts else session.grammar_drafts(max_drafts=max_drafts)
        except Exception as error:  # noqa: BLE001  # a grammar error fails only this session
            return VerifyResult(fence, self._fail_session(session, error))
        session.round = PendingRound(task, drafts or forced, arrived_s=now, from_grammar=bool(forced))
        if pending is None:
            self._queue.push(session.router_id, session.session_id)
        return None

    def _fail_session(self, session: VerifierSession, cause: Exception) -> Resync:
        self._drop([session], failed=True)
        return Resync(ResyncReason.FAILED, len(session.ledger.tokens), cause)

    def _advance(self, entry: _BatchEntry, result: SliceResult, now: float) -> Verdict | Resync | None:
        """Apply a step's result to one round. Return None if its prefill continues in a later step."""
        session, pending, allocation = entry
        session.last_active_s = now
        if not allocation.is_sampled:
            session.advance_prefill(allocation.num_scheduled_tokens, result)
            self._table.publish(session)
            self.feeds.set_computed(session.session_id, session.num_computed_tokens)
            self._queue.push(session.router_id, session.session_id)
            return None
        session.round = None
        outcome = session.commit(pending, allocation.num_scheduled_drafts, result, self.info.model_id)
        self._table.publish(session)
        if session.output.finish is None:
            self.feeds.set_computed(session.session_id, session.num_computed_tokens)
        else:  # a finished request needs no more drafts
            self.feeds.drop(session.session_id)
        return outcome

    def _end_step(self, plan: StepPlan, *, failed: bool = False) -> list[_BatchEntry]:
        assert plan is self._plan, f"step {plan.step_id} is not running"
        entries = list(self._batch.values())
        self._plan = None
        self._batch = {}
        self._table.unpin(failed=failed)
        return entries

    def _is_current(self, entry: _BatchEntry) -> bool:
        return self._table.get(entry.session.session_id) is entry.session

    def _in_batch(self, session: VerifierSession) -> bool:
        entry = self._batch.get(session.session_id)
        return entry is not None and entry.session is session

    def _drop(self, sessions: Sequence[VerifierSession], *, failed: bool = False) -> int:
        for session in sessions:
            self._queue.remove(session.router_id, session.session_id)
            self.feeds.drop(session.session_id)
            self.end_kv_load(session.session_id)
            self._table.drop(session, failed=failed)
        return len(sessions)


def _resync(session: VerifierSession, fence: Fence, reason: ResyncReason) -> VerifyResult:
    return VerifyResult(fence, Resync(reason, len(session.ledger.tokens)))
