"""Hands all pending rounds to a ``RoundEngine`` and commits those that it ran. No I/O, clock or threads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import count

from paceline.engine.interface import EngineInfo, SliceResult
from paceline.engine.round_engine import NO_SCORES, BatchResult, Round, RoundBatch, RoundResult, StepFeatures
from paceline.speculation.head import HeadAcceptance, shared_acceptance
from paceline.speculation.padding import select_widths
from paceline.text.output_processor import Detokenizer
from paceline.types.messages import Resync, StepReport, Verdict, VerifyResult
from paceline.verifier.delegating.features import FeatureCache, SessionFeatures
from paceline.verifier.feeds import FeatureRange
from paceline.verifier.sessions import NO_DETAILS, PREEMPT_IDLE_S, PendingRound, VerifierLimits, VerifierSession, to_us
from paceline.verifier.verifier import StepOutput, Verifier

RETRY_STALLED_S = PREEMPT_IDLE_S / 2  # shorter than the step loop's sleep, so that each of its retries plans a step


class DelegatingVerifier(Verifier[RoundBatch, BatchResult]):
    """The engine preempts among sessions that have a round, but cannot tell a slow client from a fast one.

    While rounds wait for KV space, this class therefore closes the requests of idle sessions. Their next round opens a
    new request, which finds its prefix in the cache unless that has been evicted.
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
        super().__init__(info, limits=limits, incarnation=incarnation, detokenizer=detokenizer, cost_curve=cost_curve)
        self._pending: dict[VerifierSession, None] = {}  # sessions with a round, in order of arrival
        self._loading_kv: set[str] = set()  # ids of sessions whose rounds are kept out of ``_pending``
        self._request_ids: dict[VerifierSession, int] = {}  # sessions that the engine may know
        self._next_request_id = count()
        self._closed: list[int] = []  # for the next batch
        self._plan: RoundBatch | None = None  # the running step
        self._batch: dict[VerifierSession, PendingRound] = {}  # its rounds, in the plan's order
        self._num_steps = 0
        self._last_result = BatchResult((), 0.0)
        self._num_unscheduled = 0  # rounds that the last step did not run
        self._stalled_since_s: float | None = None  # the last step ran nothing, and no round has arrived since
        self._num_idle_preemptions = 0
        self._head_acceptance = shared_acceptance()
        self._feature_caches = {name: FeatureCache(size, info.kv_tokens) for name, size in info.features.items()}
        self._features: dict[VerifierSession, dict[str, SessionFeatures]] = {}  # by projector fingerprint

    @property
    def num_used_kv_tokens(self) -> int:
        return self._last_result.num_used_kv_tokens

    @property
    def num_waiting_rounds(self) -> int:
        num_running = max(0, len(self._batch) - self._num_unscheduled)
        return max(0, len(self._pending) - num_running)

    def begin_kv_load(self, session_id: str) -> None:
        """Keep a new session out of steps until ``end_kv_load``, while its prefix is loaded from a cache tier."""
        self._loading_kv.add(session_id)

    def end_kv_load(self, session_id: str) -> None:
        self._loading_kv.discard(session_id)
        session = self._table.get(session_id)
        if session is not None and session.round is not None:
            self._on_round(session)

    def plan(self, now: float) -> RoundBatch | None:
        assert self._plan is None, f"step {self._plan.step_id} is still running"
        if self._last_result.num_blocked and self._pending:
            self._preempt_longest_idle(now)
        stalled = self._stalled_since_s is not None and now < self._stalled_since_s + RETRY_STALLED_S
        if not self._closed and (stalled or not self._pending):
            return None
        self._batch = {session: session.round for session in self._pending if session.round is not None}
        rounds = []
        for session, pending in self._batch.items():
            request_id = self._request_ids.get(session)
            if request_id is None:
                request_id = self._request_ids[session] = next(self._next_request_id)
            rounds.append(self._make_engine_round(request_id, session, pending))
        self._num_steps += 1
        self._plan = RoundBatch(self._num_steps, rounds, self._closed, partial(select_widths, curve=self._curve))
        self._closed = []
        return self._plan

    def complete(self, plan: RoundBatch, result: BatchResult, now: float) -> StepOutput:
        self._step_ended_s = now
        entries = self._end_step(plan, result)
        stalled = not result.results and len(self._pending) <= len(entries)
        self._stalled_since_s = now if stalled else None
        self._observe_step(result)
        output = StepOutput(len(result.results))
        started_s = now - result.duration_s
        for item in result.results:
            session, pending = entries[item.round_index]
            if not session.is_open:
                output.add(session, pending, item.num_rows)
                continue
            timing = pending.end_step(started_s, result.duration_s, now)
            try:
                outcome = self._advance(session, pending, item)
            except BaseException as error:  # noqa: BLE001  # any error fails only this session
                output.add(session, pending, item.num_rows, self._fail_session(session, error))
                continue
            if outcome is None:
                session.touch(now)
                output.add(session, pending, item.num_rows)
            elif not self._end_round(session, outcome, timing, item.num_rows, output):
                self._pending.pop(session, None)
        return output

    def fail(self, plan: RoundBatch, now: float) -> StepOutput:
        entries = self._end_step(plan, replace(self._last_result, results=()))
        return self._fail_step([(session, 0) for session, _ in entries])

    def report(self, plan: RoundBatch, duration_s: float) -> StepReport:
        result = self._last_result
        return StepReport(
            step_id=plan.step_id,
            sessions=len(result.results),
            tokens=result.num_decode_rows or sum(item.num_rows for item in result.results),
            duration_us=to_us(duration_s),
            waiting=result.num_blocked,
            preemptions=result.num_preemptions + self._num_idle_preemptions,
            recomputed_tokens=result.num_recomputed_tokens,
            ended_us=to_us(self._step_ended_s),
            draft_round_trip_us=self._draft_round_trip.allowance_us + to_us(result.tree_lead_s),
            cost_curve=self._curve.report(plan.step_id),
        )

    def read_features(self, span: FeatureRange) -> bytes | None:
        """Return the features of an open session's computed positions, or None if they are missing."""
        features = self._features.get(self._table[span.session_id])
        name = span.feed.projector
        return None if features is None else self._feature_caches[name].read(features[name], span.start, span.end)

    def check_integrity(self) -> None:
        super().check_integrity()
        state = f"{self.sessions} sessions, {len(self._pending)} rounds, {len(self._request_ids)} requests"
        ready = (session for session in self._table if session.session_id not in self._loading_kv)
        assert self._pending.keys() == {session for session in ready if session.round is not None}, state
        assert all(session.is_open for session in (*self._request_ids, *self._features)), state

    def _choose_drafts(self, session: VerifierSession, pending: PendingRound) -> VerifyResult | None:
        buffer = session.buffer
        if self.info.head is None or not pending.credit.max_head_drafts:
            buffer.head = None
        elif buffer.head is None:
            buffer.head = HeadAcceptance(self._head_acceptance)
        return super()._choose_drafts(session, pending)

    def _make_engine_round(self, request_id: int, session: VerifierSession, pending: PendingRound) -> Round:
        credit = pending.credit
        round_id = pending.fence.round_id
        max_head_drafts = 0
        if self.info.head is not None:
            max_head_drafts = min(credit.max_head_drafts, self.limits.max_draft_tokens, session.output.remaining - 1)
        return Round(
            request_id,
            session.ledger.opening,
            session.ledger.tokens,
            pending.drafts,
            session.logits_processor,
            pending.confidence if pending.drafts else (),
            round_id < credit.last_round and session.output.remaining > 1,
            session.buffer,
            max_head_drafts,
            round_id > credit.first_round,
        )

    def _observe_step(self, result: BatchResult) -> None:
        if result.results:
            self._curve.observe(result.num_decode_rows, result.duration_s)

    def _on_round(self, session: VerifierSession) -> None:
        if session.session_id not in self._loading_kv:
            self._pending[session] = None
            self._stalled_since_s = None

    def _may_commit(self, session: VerifierSession) -> bool:
        return session in self._batch

    def _on_replace(self, session: VerifierSession) -> None:
        self._on_close(session, failed=False)

    def _on_close(self, session: VerifierSession, *, failed: bool) -> None:
        self._pending.pop(session, None)
        self._features.pop(session, None)
        self._close_request(session)

    def _advance(self, session: VerifierSession, pending: PendingRound, item: RoundResult) -> Verdict | Resync | None:
        """Apply a step's result to one round. Return None if its prefill continues in a later step."""
        if item.error is not None:
            raise item.error
        session.mark_running(item.num_cached_tokens)
        if not item.tokens:
            if item.features is not None:
                self._keep_features(session, item.features, item.features.start + item.num_rows)
            return None
        if item.from_head:
            pending.use_head_drafts(item.tokens[:-1], item.num_drafts)
            if session.buffer.head is not None:
                session.buffer.head.observe(len(item.tokens) - 1)
        elif item.chain is not None:
            pending.use_chain(item.chain)
        details = NO_DETAILS if item.scores is NO_SCORES else SliceResult((), item.scores)
        outcome = session.commit(pending, item.num_drafts, tuple(item.tokens), details, self.info.model_id)
        if session.output.finish is not None:
            self._close_request(session)
        elif item.features is not None:
            self._keep_features(session, item.features, len(session.ledger.tokens) - 1)
        return outcome

    def _keep_features(self, session: VerifierSession, step: StepFeatures, end: int) -> None:
        """Store a step's features before position ``end``, and queue them for the session's draft worker."""
        if session not in self._features:
            scope = session.ledger.opening.cache_scope
            self._features[session] = {name: cache.new_session(scope) for name, cache in self._feature_caches.items()}
        for name, features in self._features[session].items():
            rows = step.rows[name][: (end - step.start) * self.info.features[name]]
            self._feature_caches[name].extend(features, session.ledger.tokens, step.start, rows)
        self.feeds.set_computed(session.session_id, end)
        span = self.feeds.step_range(session.session_id, step.start, end)
        if span is not None and (data := self.read_features(span)) is not None:
            self.feeds.send_step_features(span, data)

    def _end_step(self, plan: RoundBatch, result: BatchResult) -> list[tuple[VerifierSession, PendingRound]]:
        assert plan is self._plan, f"step {plan.step_id} is not running"
        entries = list(self._batch.items())
        self._plan = None
        self._batch = {}
        self._last_result = result
        self._num_unscheduled = len(entries) - len(result.results)
        return entries

    def _preempt_longest_idle(self, now: float) -> None:
        cutoff_s = now - PREEMPT_IDLE_S
        idle = [session for session in self._request_ids if session.round is None and session.last_active_s <= cutoff_s]
        if idle:
            self._num_idle_preemptions += 1
            self._close_request(min(idle, key=lambda session: session.last_active_s))

    def _close_request(self, session: VerifierSession) -> None:
        request_id = self._request_ids.pop(session, None)
        if request_id is not None:
            self._closed.append(request_id)
