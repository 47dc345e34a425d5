"""Plans the steps of an ``Engine`` and applies their results. No I/O, clock or threads.

Only ``plan`` allocates KV pages and preempts; the pages of sessions outside the running step may be freed at any time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

from paceline.engine.interface import EngineInfo, Slice, SliceResult, StepPlan, StepResult
from paceline.runtime.failure_isolation import panics_as_errors
from paceline.text.output_processor import Detokenizer
from paceline.types.messages import Resync, ResyncReason, StepReport, Verdict
from paceline.verifier.native.admission import KvAdmission, KvAllocator
from paceline.verifier.native.follow_up import Continuation, FollowUp
from paceline.verifier.native.schedule import FairQueue, PrefillPacer, TokenAllocation, schedule_step
from paceline.verifier.native.step_share import StepShare
from paceline.verifier.sessions import PREEMPT_IDLE_S, PendingRound, VerifierLimits, VerifierSession, to_us
from paceline.verifier.verifier import RoundOutput, Verifier


class _BatchEntry(NamedTuple):
    session: VerifierSession
    round: PendingRound
    allocation: TokenAllocation

    def output(self, outcome: Verdict | Resync | None, now: float) -> RoundOutput:
        return RoundOutput(self.session, self.round, self.allocation.total_tokens, outcome, now)


class NativeVerifier(Verifier[StepPlan, StepResult]):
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
        super().__init__(info, limits=limits, incarnation=incarnation, detokenizer=detokenizer, cost_curve=cost_curve)
        self._kv = kv
        self._pacer = PrefillPacer(self._curve, limits.max_itl_s)
        self._share = StepShare(self._curve, limits.max_itl_s)
        self._planned_at = 0.0
        self._admission = KvAdmission(
            kv,
            self._table,
            share_prefixes=limits.share_prefixes,
            on_preempt=partial(self.feeds.set_computed, num_tokens=0),
        )
        self._queue = FairQueue()
        self._plan: StepPlan | None = None  # the running step
        self._batch: dict[str, _BatchEntry] = {}  # its rounds by session id, without discarded rows
        self._num_steps = 0
        self._loading_kv: set[str] = set()

    @property
    def num_used_kv_tokens(self) -> int:
        return self._kv.num_used_kv_tokens

    @property
    def num_waiting_rounds(self) -> int:
        return len(self._queue)

    def tenant(self, session_id: str) -> str | None:
        session = self._table.get(session_id)
        return session.ledger.opening.tenant if session else None

    def scopes_and_tokens(self) -> list[tuple[str, tuple[int, ...]]]:
        return [(session.ledger.opening.cache_scope, tuple(session.ledger.tokens)) for session in self._table]

    def estimate_prefill_s(self, num_tokens: int) -> float:
        return num_tokens * self._pacer.prefill_token_s()

    def begin_kv_load(self, session_id: str) -> None:
        """Keep a session out of steps until ``end_kv_load``, while its prefix is loaded from a cache tier."""
        self._loading_kv.add(session_id)

    def end_kv_load(self, session_id: str) -> None:
        self._loading_kv.discard(session_id)

    def decode_wait_s(self, now: float) -> float:
        """Return how long the next step should wait for decodes in flight: 0 unless it would be prefill-only."""
        num_queued, num_in_flight = self._admission.count_decode_tokens(now)
        prefill_only = num_in_flight and not num_queued and self._schedulable()
        return self._pacer.decode_wait_s() if prefill_only else 0.0

    def plan(self, now: float) -> StepPlan | None:
        assert self._plan is None, f"step {self._plan.step_id} is still running"
        sessions = [self._table[session_id] for session_id in self._schedulable()]
        self._planned_at = now
        token_budget = self._share.token_budget(self._rows_by_tenant(now), self.limits.step_tokens)
        if light := self._share.light_tenants:
            sessions.sort(key=lambda session: session.ledger.opening.tenant not in light)
        self._admission.reserve_or_preempt(sessions, now)
        entries = [self._batch_entry(session, now) for session in sessions]
        num_queued, num_in_flight = self._admission.count_decode_tokens(now)
        max_prefill_tokens = self._pacer.max_prefill_tokens(num_queued + num_in_flight, in_flight=num_in_flight > 0)
        allocations = [entry.allocation for entry in entries]
        schedule_step(allocations, token_budget, max_prefill_tokens)
        self._batch = {entry.session.session_id: entry for entry in entries if entry.allocation.total_tokens}
        if not self._batch:
            return None
        self._queue.rotate()
        for session_id, entry in self._batch.items():
            self._queue.remove(entry.session.router_id, session_id)
            entry.round.begin_step(now)
        on_credit = [session for session, pending, _ in self._batch.values() if not pending.is_last_on_credit]
        self._admission.reserve_ahead(on_credit, self.info.kv_tokens)
        self._admission.pin(self._batch.keys())
        self._num_steps += 1
        slices = (_build_slice(entry.session, entry.allocation, self.info.vocab_size) for entry in self._batch.values())
        self._plan = StepPlan(self._num_steps, tuple(slices))
        return self._plan

    def follow_up(self) -> FollowUp | None:
        """Plan the step after the running one, if it only has to decode on and verify buffered drafts.

        Ask again after every other input. An outdated follow-up is still correct, but delays that input by a step.
        """
        if self._plan is None or self._queue:
            return None
        continuations: list[Continuation | None] = []
        for piece in self._plan.slices:
            entry = self._batch.get(piece.session_id)
            if not piece.samples:
                return None
            if entry is None or entry.round.is_last_on_credit or not self._is_open(entry.session):
                continuations.append(None)
            elif (continuation := self._continuation(entry)) is None:
                return None
            else:
                continuations.append(continuation)
        max_rows = len(continuations) if self._share.light_tenants else self.limits.step_tokens
        return FollowUp(self._plan, continuations, max_rows)

    def _continuation(self, entry: _BatchEntry) -> Continuation | None:
        """Return None if the session's next step needs planning."""
        session = entry.session
        if session.logits_processor is not None or self.feeds.is_sending(session.session_id):
            return None
        tokens, output = session.ledger.tokens, session.output
        engine_judges_drafts = session.ledger.opening.sampling.relaxed_acceptance is not None
        if engine_judges_drafts and session.buffer.may_continue(len(tokens)):
            return None
        buffer = None if engine_judges_drafts else session.buffer
        num_reserved = session.num_reserved_tokens - len(tokens)
        return Continuation(output.stop_tokens, output.remaining, num_reserved, tokens, buffer)

    def complete(
        self, plan: StepPlan, result: StepResult, now: float, following: StepPlan | None = None
    ) -> list[RoundOutput]:
        """``following`` is the follow-up step that the engine has started meanwhile."""
        self._step_ended_s = now
        self._publish_abandoned_chunks(plan, result)
        entries = self._end_step(plan, following=following)
        assert len(result.samples) == len(entries), (len(result.samples), len(entries))
        prefills = (entry.allocation for entry in entries if entry is not None and not entry.allocation.is_decode)
        num_prefill_tokens = sum(prefill.total_tokens for prefill in prefills)
        self._pacer.observe(plan.rows - num_prefill_tokens, num_prefill_tokens, result.duration_s)
        self._share.observe(plan.rows, now - self._planned_at)
        outputs = []
        for entry, slice_result in zip(entries, result.by_slice(), strict=True):
            if entry is None:
                continue
            outcome: Verdict | Resync | None = None
            if self._is_open(entry.session):
                entry.round.end_step(result.duration_s)
                try:
                    with panics_as_errors():
                        outcome = self._advance(entry, slice_result, now)
                except Exception as error:  # noqa: BLE001  # any error fails only this session
                    outcome = self._fail_session(entry.session, error)
            outputs.append(entry.output(outcome, now))
        if following is not None:
            self._adopt(following, entries, now)
        return outputs

    def fail(self, plan: StepPlan, now: float) -> list[RoundOutput]:
        outputs = []
        for entry in filter(None, self._end_step(plan, failed=True)):
            outcome = None
            if self._is_open(entry.session):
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
            preemptions=self._admission.num_preemptions,
            recomputed_tokens=self._admission.num_recomputed_tokens,
            ended_us=to_us(self._step_ended_s),
            draft_round_trip_us=self._draft_round_trip.allowance_us,
            cost_curve=self._curve.report(plan.step_id),
        )

    def check_integrity(self) -> None:
        self._admission.check_integrity()
        super().check_integrity()
        state = f"{self.sessions} sessions, {self.num_waiting_rounds} waiting rounds, batch {sorted(self._batch)}"
        assert self._plan is not None or not self._batch, state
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

    def _rows_by_tenant(self, now: float) -> Counter[str]:
        rows: Counter[str] = Counter()
        for session in self._table:
            if session.round is not None or session.last_active_s > now - PREEMPT_IDLE_S:
                rows[session.ledger.opening.tenant] += session.num_uncomputed_tokens
        return rows

    def _batch_entry(self, session: VerifierSession, now: float) -> _BatchEntry:
        assert session.round is not None, session.session_id
        num_drafts, confidence, forced = session.draft_offer(session.round)
        allocation = TokenAllocation(
            session.num_uncomputed_tokens,
            num_drafts,
            session.arrival_index,
            confidence=confidence,
            forced=forced,
        )
        if session.running:
            allocation.num_draft_tokens = self._admission.reserve_drafts(session, allocation.num_draft_tokens)
        else:
            allocation.admit = partial(self._admit, session, now)
        return _BatchEntry(session, session.round, allocation)

    def _admit(self, session: VerifierSession, now: float, allocation: TokenAllocation) -> bool:
        """Try to admit a waiting session, and deduct its prefix cache hits from ``allocation``."""
        if not self._admission.admit(session, now):
            return False
        self.feeds.set_computed(session.session_id, session.num_computed_tokens)
        allocation.num_uncomputed_tokens = session.num_uncomputed_tokens
        allocation.num_draft_tokens = self._admission.reserve_drafts(session, allocation.num_draft_tokens)
        return True

    def _on_round(self, session: VerifierSession) -> None:
        self._queue.push(session.router_id, session.session_id)

    def _may_commit(self, session: VerifierSession) -> bool:
        return self._in_batch(session) and self._batch[session.session_id].allocation.is_sampled

    def _on_replace(self, session: VerifierSession) -> None:
        self._queue.remove(session.router_id, session.session_id)
        self._admission.free(session, finished=False)

    def _on_close(self, session: VerifierSession, *, failed: bool) -> None:
        self._queue.remove(session.router_id, session.session_id)
        self.end_kv_load(session.session_id)
        self._admission.free(session, keep=not failed)

    def _advance(self, entry: _BatchEntry, result: SliceResult, now: float) -> Verdict | Resync | None:
        """Apply a step's result to one round. Return None if its prefill continues in a later step."""
        session, pending, allocation = entry
        session.touch(now)
        if not allocation.is_sampled:
            session.advance_prefill(allocation.num_scheduled_tokens, result)
            self._admission.publish(session)
            self.feeds.set_computed(session.session_id, session.num_computed_tokens)
            self._queue.push(session.router_id, session.session_id)
            return None
        outcome = self._commit(session, pending, allocation.num_scheduled_drafts, result, now)
        self._admission.publish(session)
        return outcome

    def _publish_abandoned_chunks(self, plan: StepPlan, result: StepResult) -> None:
        """Cache the prefill chunks of sessions that ended during the step, before their pages are freed.

        A client that gave up on a long prefill usually sends the prompt again.
        """
        if not self._admission.has_deferred_frees:
            return
        for piece, slice_result in zip(plan.slices, result.by_slice(), strict=True):
            entry = self._batch.get(piece.session_id)
            if entry is None or entry.allocation.is_decode or self._is_open(entry.session):
                continue
            if slice_result.error is None:
                entry.session.advance_prefill(entry.allocation.num_scheduled_tokens, slice_result)
                self._admission.publish(entry.session)

    def _adopt(self, plan: StepPlan, previous: Sequence[_BatchEntry | None], now: float) -> None:
        """Record a follow-up step as running, for those sessions of the previous step that did continue."""
        self._plan, self._num_steps, self._planned_at = plan, plan.step_id, now
        sessions = {entry.session.session_id: entry.session for entry in previous if entry is not None}
        for piece in plan.slices:
            session = sessions[piece.session_id]
            drafts = piece.tokens[1:]
            if session.round is not None and self._is_open(session) and session.round.drafts[: len(drafts)] == drafts:
                self._queue.remove(session.router_id, session.session_id)
                session.round.begin_step(now)
                self._batch[piece.session_id] = _BatchEntry(session, session.round, _decode_allocation(len(drafts)))

    def _end_step(
        self, plan: StepPlan, *, failed: bool = False, following: StepPlan | None = None
    ) -> list[_BatchEntry | None]:
        """Return the round of each slice, or None if its row is discarded."""
        assert plan is self._plan, f"step {plan.step_id} is not running"
        entries = [self._batch.get(piece.session_id) for piece in plan.slices]
        self._plan = None
        self._batch = {}
        self._admission.unpin(
            failed=failed, except_for=[piece.session_id for piece in following.slices] if following else ()
        )
        return entries

    def _in_batch(self, session: VerifierSession) -> bool:
        entry = self._batch.get(session.session_id)
        return entry is not None and entry.session is session


@cache
def _decode_allocation(num_drafts: int) -> TokenAllocation:
    return TokenAllocation(1, num_drafts, num_scheduled_tokens=1, num_scheduled_drafts=num_drafts)


def _build_slice(session: VerifierSession, allocation: TokenAllocation, vocab_size: int) -> Slice:
    assert session.round is not None
    opening = session.ledger.opening
    start = session.num_computed_tokens
    drafts = session.round.drafts[: allocation.num_scheduled_drafts]
    engine_judges_drafts = opening.sampling.rejects or opening.sampling.relaxed_acceptance is not None
    # An out-of-vocabulary draft is never accepted, so any token can stand in for it.
    draft_ids = tuple(token if token < vocab_size else 0 for token in drafts)
    return Slice(
        session_id=session.session_id,
        start=start,
        tokens=tuple(session.ledger.tokens[start : start + allocation.num_scheduled_tokens]) + draft_ids,
        samples=len(drafts) + 1 if allocation.is_sampled else 0,
        sampling=opening.sampling,
        prompt_len=opening.prompt_len,
        choice=opening.choice,
        logits_processors=session.logits_processor.rows(draft_ids)
        if session.logits_processor and allocation.is_sampled
        else (),
        logprobs=opening.sampling.logprobs,
        scored=_prompt_logprob_targets(session, allocation.num_scheduled_tokens),
        prompt_logprobs=opening.sampling.prompt_logprobs or 0,
        drafts=session.drafts_to_judge(session.round)[: len(drafts)] if engine_judges_drafts else (),
    )


def _prompt_logprob_targets(session: VerifierSession, num_tokens: int) -> tuple[int, ...]:
    """Return the prompt tokens that the next ``num_tokens`` positions predict, if their logprobs are wanted."""
    if session.prompt_logprobs is None:
        return ()
    start = session.num_computed_tokens + 1
    return tuple(session.ledger.tokens[start : min(start + num_tokens, session.ledger.opening.prompt_len)])
