"""Plans the steps of an ``Engine`` and applies their results. No I/O, clock or threads.

``plan`` schedules a batch, which then runs from step to step (``follow_up``, ``complete``) until another round waits.
Only ``plan`` admits and preempts; the pages of sessions outside the running step may be freed at any time.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from paceline.common.types.images import ImageSpan
from paceline.common.types.messages import StepReport
from paceline.engine.interface import EngineInfo, PagedEngine, Slice, SliceResult, StepPlan, StepResult
from paceline.text.output_processor import Detokenizer
from paceline.verifier.native.admission import KvAdmission
from paceline.verifier.native.follow_up import FollowUp
from paceline.verifier.native.schedule import PrefillLimiter, RoundRobinQueue, TokenAllocation, schedule_step
from paceline.verifier.native.step_share import StepShare, find_light_tenants
from paceline.verifier.sessions import NO_DETAILS, PREEMPT_IDLE_S, VerifierLimits, VerifierSession, to_us
from paceline.verifier.verifier import StepOutput, Verifier

SHARE_REVIEW_STEPS = 4


class ImageWait(NamedTuple):
    """A session that stays out of steps until ``end_image_wait``."""

    session: VerifierSession
    images: Sequence[ImageSpan]  # those that its cached prefix does not cover


class NativeVerifier(Verifier):
    def __init__(
        self,
        kv: PagedEngine,
        info: EngineInfo,
        *,
        limits: VerifierLimits,
        incarnation: str,
        detokenizer: Callable[[Sequence[int]], Detokenizer],
        cost_curve: Sequence[tuple[int, float]] = (),
    ) -> None:
        super().__init__(info, limits=limits, incarnation=incarnation, detokenizer=detokenizer, cost_curve=cost_curve)
        self._kv = kv
        self._prefill_limiter = PrefillLimiter(self._curve, limits.max_itl_s)
        self._share = StepShare(self._curve, limits.max_itl_s)
        self._planned_at = 0.0
        self._admission = KvAdmission(
            kv,
            self._table,
            share_prefixes=limits.share_prefixes,
            on_preempt=partial(self.feeds.set_computed, num_tokens=0),
        )
        self._queue = RoundRobinQueue()
        self._plan: StepPlan | None = None  # the running step
        self._sessions: list[VerifierSession | None] = []  # of its slices; None where the row is discarded
        self._batch: dict[VerifierSession | None, Slice] = {}  # the same, for look-up
        self._num_prefill_tokens = 0  # among its rows
        self._follow_up: FollowUp | None = None
        self._awaiting_images: set[str] = set()
        self._new_image_waits: list[ImageWait] = []

    @property
    def num_used_kv_tokens(self) -> int:
        return self._kv.num_used_kv_tokens

    @property
    def num_waiting_rounds(self) -> int:
        return len(self._queue)

    def prefill_token_s(self) -> float:
        return self._prefill_limiter.prefill_token_s()

    def take_image_waits(self) -> list[ImageWait]:
        """Return the sessions that ``plan`` has held back since the last call."""
        waits, self._new_image_waits = self._new_image_waits, []
        return waits

    def end_image_wait(self, session: VerifierSession, duration_s: float) -> None:
        if session.is_open:
            session.image_wait_s = duration_s
            self._awaiting_images.discard(session.session_id)

    def decode_wait_s(self, now: float) -> float:
        """Return how long the next step should wait for decodes in flight: 0 unless it would be prefill-only."""
        if any(session.running and session.round and session.num_uncomputed_tokens == 1 for session in self._table):
            return 0.0
        _, num_in_flight = self._admission.count_decode_tokens(now)
        prefill_only = num_in_flight and self._schedulable()
        return self._prefill_limiter.decode_wait_s() if prefill_only else 0.0

    def plan(self, now: float) -> StepPlan | None:
        """Return the next step, if there is work. The previous step must have been completed or failed."""
        assert self._plan is None, f"step {self._plan.step_id} is still running"
        sessions = [self._table[session_id] for session_id in self._schedulable()]
        token_budget = self._share.token_budget(self._rows_by_tenant(now), self.limits.step_tokens)
        if light := self._share.light_tenants:
            sessions.sort(key=lambda session: session.ledger.opening.tenant not in light)
        self._admission.reserve_or_preempt(sessions, now)
        allocations = [self._allocation(session, now) for session in sessions]
        num_queued, num_in_flight = self._admission.count_decode_tokens(now)
        max_prefill_tokens = self._prefill_limiter.max_prefill_tokens(
            num_queued + num_in_flight, in_flight=num_in_flight > 0
        )
        schedule_step(allocations, token_budget, max_prefill_tokens)
        batch = {
            session: item for session, item in zip(sessions, allocations, strict=True) if item.num_scheduled_tokens
        }
        if not batch:
            return None
        self._queue.rotate()
        for session in batch:
            self._queue.remove(session.router_id, session.session_id)
        on_credit = [session for session in batch if session.round and not session.round.is_last_on_credit]
        self._admission.reserve_ahead(on_credit, self.info.kv_tokens)
        self._admission.pin([session.session_id for session in batch])
        slices = [_build_slice(session, item, self.info.vocab_size) for session, item in batch.items()]
        plan = StepPlan(self._num_steps + 1, tuple(slices), verifies=True)
        self._begin_step(plan, list(batch), now)
        self._num_prefill_tokens = sum([item.total_tokens for item in batch.values() if not item.is_decode])
        return plan

    def follow_up(self) -> FollowUp | None:
        """Return the planner of the step after the running one, unless that step needs the scheduler.

        Ask again after every other input. An outdated answer is still correct, but delays that input by a step.
        """
        if self._queue:
            return None
        for session_id in self.feeds.sending():  # features are located on the event loop
            session = self._table[session_id]
            if session.round is not None and not session.round.is_last_on_credit:
                return None
        return self._follow_up

    def complete(self, plan: StepPlan, result: StepResult, now: float, following: StepPlan | None = None) -> StepOutput:
        """Commit a step. ``following`` is the follow-up step that the engine has started meanwhile."""
        sessions = self._sessions
        started_s = self._planned_at
        next_chains = self._follow_up.chains if self._follow_up and following else {}
        self._step_ended_s = now
        self._publish_abandoned_chunks(plan, result)
        self._observe_step(plan, result, now)
        self._end_step(plan, following=following)

        output = StepOutput(len(sessions) - sessions.count(None))
        all_details = result.by_slice() if result.has_details else [NO_DETAILS] * len(sessions)
        for session, piece, samples, details in zip(sessions, plan.slices, result.samples, all_details, strict=True):
            if session is None:
                continue
            pending = session.round
            assert pending is not None, session.session_id
            num_rows = len(piece.tokens)
            if not session.is_open:
                output.add(session, pending, num_rows)
                continue
            timing = pending.end_step(started_s, result.duration_s, now)
            try:
                if not piece.samples:
                    self._continue_prefill(session, num_rows, details, now)
                    output.add(session, pending, num_rows)
                    continue
                outcome = session.commit(pending, piece.samples - 1, samples, details, self.info.model_id)
                self._kv.publish(session.session_id, session.ledger.cache_tokens, session.num_computed_tokens)
            except BaseException as error:  # noqa: BLE001  # any error fails only this session
                output.add(session, pending, num_rows, self._fail_session(session, error))
                continue
            next_chain = next_chains.get(session)
            continues = self._end_round(session, outcome, timing, num_rows, output, next_chain=next_chain)
            if continues and next_chain is None:
                self._queue.push(session.router_id, session.session_id)

        if following is not None:
            running = [session if session.is_open and session.round else None for session in next_chains]
            self._begin_step(following, running, now)
            if not self._share.light_tenants:  # their share is reviewed when the pages run out
                self._admission.reserve_ahead(filter(None, running), self.info.kv_tokens)
                self._look_for_light_tenants(now)
        return output

    def fail(self, plan: StepPlan, now: float) -> StepOutput:
        """Drop the sessions of a step in which the engine failed, because their KV cache contents are unknown."""
        rows = [(session, len(piece.tokens)) for session, piece in self._batch.items() if session is not None]
        self._end_step(plan, failed=True)
        return self._fail_step(rows)

    def report(self, plan: StepPlan, duration_s: float) -> StepReport:
        """Describe the step that was last completed or failed. The next one may already be running."""
        return StepReport(
            step_id=plan.step_id,
            sessions=len(plan.slices),
            tokens=plan.rows,
            duration_us=to_us(duration_s),
            waiting=sum(not self._table[session_id].running for session_id in self._queue.order()),
            preemptions=self._admission.num_preemptions,
            recomputed_tokens=self._admission.num_recomputed_tokens,
            ended_us=to_us(self._step_ended_s),
            draft_round_trip_us=self._draft_round_trip.allowance_us,
            cost_curve=self._curve.report(plan.step_id),
        )

    def check_integrity(self) -> None:
        self._admission.check_integrity()
        super().check_integrity()
        state = f"{self.sessions} sessions, {self.num_waiting_rounds} waiting rounds, {len(self._sessions)} slices"
        assert self._plan is not None or not self._batch, state
        num_queued = 0
        for session in self._table:
            in_batch = session in self._batch
            queued = (session.router_id, session.session_id) in self._queue
            has_round = session.round is not None
            assert queued + in_batch == has_round, f"{session.session_id}: {queued=} {in_batch=} {has_round=}; {state}"
            num_queued += queued
        assert num_queued == len(self._queue), f"{num_queued=}; {state}"

    def _schedulable(self) -> list[str]:
        held = self._loading_kv | self._awaiting_images
        return [session_id for session_id in self._queue.order() if session_id not in held]

    def _look_for_light_tenants(self, now: float) -> None:
        """Make the scheduler plan the next step if a tenant now qualifies for shorter steps (see ``step_share``).

        That can happen without a new request, when the tenant's prefill or its other requests end.
        """
        if self._num_steps % SHARE_REVIEW_STEPS == 0 and find_light_tenants(self._rows_by_tenant(now)):
            self._follow_up = None

    def _rows_by_tenant(self, now: float) -> dict[str, int]:
        rows: defaultdict[str, int] = defaultdict(int)
        for session in self._table:
            if session.round is not None or session.last_active_s > now - PREEMPT_IDLE_S:
                rows[session.ledger.opening.tenant] += session.num_uncomputed_tokens
        return rows

    def _allocation(self, session: VerifierSession, now: float) -> TokenAllocation:
        pending = session.round
        assert pending is not None, session.session_id
        allocation = TokenAllocation(session.num_uncomputed_tokens, len(pending.drafts), session.arrival_index)
        if pending.drafts:
            allocation.confidence = pending.confidence
            allocation.forced = pending.from_grammar
        if session.running:
            allocation.num_draft_tokens = self._admission.reserve_drafts(session, allocation.num_draft_tokens)
        else:
            allocation.admit = partial(self._admit, session, now)
        return allocation

    def _admit(self, session: VerifierSession, now: float, allocation: TokenAllocation) -> bool:
        """Try to admit a waiting session, and deduct its prefix cache hits from ``allocation``."""
        if not self._admission.admit(session, now):
            return False
        if session.image_wait_s is None and self._hold_for_images(session):
            allocation.num_uncomputed_tokens = allocation.num_draft_tokens = 0
            return True
        self.feeds.set_computed(session.session_id, session.num_computed_tokens)
        allocation.num_uncomputed_tokens = session.num_uncomputed_tokens
        allocation.num_draft_tokens = self._admission.reserve_drafts(session, allocation.num_draft_tokens)
        return True

    def _hold_for_images(self, session: VerifierSession) -> bool:
        """Only admission tells which images the prefix cache covers. Encoding is slow, so the pages are given back."""
        images = [image for image in session.ledger.opening.images if image.end > session.num_computed_tokens]
        if images:
            self._admission.withdraw(session)
            self._awaiting_images.add(session.session_id)
            self._new_image_waits.append(ImageWait(session, images))
        return bool(images)

    def _on_round(self, session: VerifierSession) -> None:
        self._queue.push(session.router_id, session.session_id)

    def _may_commit(self, session: VerifierSession) -> bool:
        return session in self._batch and self._batch[session].samples > 0

    def _on_replace(self, session: VerifierSession) -> None:
        self._queue.remove(session.router_id, session.session_id)
        self._awaiting_images.discard(session.session_id)
        self._admission.free(session, finished=False)

    def _on_close(self, session: VerifierSession, *, failed: bool) -> None:
        self._queue.remove(session.router_id, session.session_id)
        self.end_kv_load(session.session_id)
        self._awaiting_images.discard(session.session_id)
        self._admission.free(session, keep=not failed)

    def _continue_prefill(self, session: VerifierSession, num_tokens: int, result: SliceResult, now: float) -> None:
        session.touch(now)
        session.advance_prefill(num_tokens, result)
        self._admission.publish(session)
        self.feeds.set_computed(session.session_id, session.num_computed_tokens)
        self._queue.push(session.router_id, session.session_id)

    def _observe_step(self, plan: StepPlan, result: StepResult, now: float) -> None:
        num_rows = plan.rows
        self._prefill_limiter.observe(num_rows - self._num_prefill_tokens, self._num_prefill_tokens, result.duration_s)
        self._share.observe(num_rows, now - self._planned_at)

    def _publish_abandoned_chunks(self, plan: StepPlan, result: StepResult) -> None:
        """Cache the prefill chunks of sessions that ended during the step, before their pages are freed.

        A client that gave up on a long prefill usually sends the prompt again.
        """
        if not self._num_prefill_tokens or not self._admission.has_deferred_frees:
            return
        for session, piece, slice_result in zip(self._sessions, plan.slices, result.by_slice(), strict=True):
            if session is None or session.is_open or session.num_uncomputed_tokens == 1:
                continue
            if slice_result.error is None:
                session.advance_prefill(min(len(piece.tokens), session.num_uncomputed_tokens), slice_result)
                self._admission.publish(session)

    def _begin_step(self, plan: StepPlan, sessions: list[VerifierSession | None], now: float) -> None:
        self._plan = plan
        self._num_steps = plan.step_id
        self._planned_at = now
        self._sessions = sessions
        self._batch = dict(zip(sessions, plan.slices, strict=True))
        self._follow_up = FollowUp(plan, sessions, None if self._share.light_tenants else self.limits.step_tokens)

    def _end_step(self, plan: StepPlan, *, failed: bool = False, following: StepPlan | None = None) -> None:
        assert plan is self._plan, f"step {plan.step_id} is not running"
        self._plan = None
        self._sessions = []
        self._batch = {}
        self._num_prefill_tokens = 0
        self._follow_up = None
        self._admission.unpin(
            failed=failed, except_for=[piece.session_id for piece in following.slices] if following else ()
        )


def _build_slice(session: VerifierSession, allocation: TokenAllocation, vocab_size: int) -> Slice:
    assert session.round is not None
    opening = session.ledger.opening
    start = session.num_computed_tokens
    drafts = session.round.drafts[: allocation.num_scheduled_drafts]
    engine_judges_drafts = opening.sampling.rejects or opening.sampling.relaxed_acceptance is not None
    is_ordinary = not engine_judges_drafts and session.logits_processor is None and session.prompt_logprobs is None
    if is_ordinary and allocation.num_uncomputed_tokens == 1:
        tokens = (session.ledger.tokens[-1], *drafts)
        options = opening.sampling, opening.prompt_len, opening.choice, (), opening.sampling.logprobs
        return Slice(session.session_id, start, tokens, len(tokens), *options)
    # An out-of-vocabulary draft is never accepted, so any token can stand in for it.
    draft_ids = tuple([token if token < vocab_size else 0 for token in drafts])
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
