"""Lets a ``RoundEngine`` run as far as the rounds' credit reaches, and commits its outputs. No I/O, clock or threads.

The engine does not wait for a commit. An output that finds no round, because credit was recalled meanwhile, waits here
for the session's next one.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count

from paceline.common.types.messages import HEAD, NGRAM, Resync, StepReport, Verdict, VerifyResult, VerifyTask
from paceline.engine.interface import EngineInfo, Scores, SliceResult
from paceline.engine.round_engine import NO_SCORES, BatchResult, BatchUpdate, Grant, NewRequest, StepFeatures
from paceline.engine.sampling.sampler import NO_TOKEN
from paceline.speculation.draft_buffer import NO_CHAIN, Chain, TreeRow
from paceline.text.output_processor import Detokenizer
from paceline.verifier.delegating.features import FeatureCache, SessionFeatures
from paceline.verifier.delegating.outputs import RequestOutput, judge, outputs_of
from paceline.verifier.feeds import FeatureRange
from paceline.verifier.sessions import NO_DETAILS, PREEMPT_IDLE_S, PendingRound, VerifierLimits, VerifierSession, to_us
from paceline.verifier.verifier import StepOutput, Verifier


@dataclass(slots=True, eq=False)
class _Request:
    """A session as the engine knows it."""

    request_id: int
    session: VerifierSession
    outputs: deque[RequestOutput] = field(default_factory=deque)
    num_taken: int = 0  # outputs that rounds have used up


class DelegatingVerifier(Verifier):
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
        self._pending: set[VerifierSession] = set()  # sessions with a round, unless their prefix is being loaded
        self._num_without_room = 0  # sessions whose load waits for KV space
        self._requests: dict[VerifierSession, _Request] = {}
        self._by_id: dict[int, _Request] = {}
        self._next_request_id = count()
        self._answerable: dict[_Request, None] = {}  # they have both a round and an output
        # For the next update:
        self._closed: list[int] = []
        self._new_credit: dict[VerifierSession, None] = {}
        self._new_trees: dict[VerifierSession, None] = {}
        self._may_preempt = False  # once for each result that had blocked requests
        self._last_result = BatchResult()
        self._num_idle_preemptions = 0
        self._feature_caches = {name: FeatureCache(size, info.kv_tokens) for name, size in info.features.items()}
        self._features: dict[VerifierSession, dict[str, SessionFeatures]] = {}  # by projector fingerprint

    @property
    def num_used_kv_tokens(self) -> int:
        return self._last_result.num_used_kv_tokens

    @property
    def num_waiting_rounds(self) -> int:
        return max(0, len(self._pending) - len(self._last_result.request_ids)) + self._num_without_room

    @property
    def has_answerable_rounds(self) -> bool:
        """Whether ``complete`` would end a round without another step."""
        return bool(self._answerable)

    def end_kv_load(self, session_id: str) -> None:
        super().end_kv_load(session_id)
        session = self._table.get(session_id)
        if session is not None and session.round is not None:
            self._on_round(session)

    @contextmanager
    def waiting_for_room(self) -> Iterator[None]:
        """Count a session whose load waits for KV space like one that the engine has blocked."""
        self._num_without_room += 1
        try:
            yield
        finally:
            self._num_without_room -= 1

    def take_update(self, now: float) -> BatchUpdate | None:
        """Return what the engine has not been told yet. A new request's tokens grow with later commits."""
        if self._may_preempt and (self._pending or self._num_without_room):
            self._preempt_longest_idle(now)
        if not (self._closed or self._new_credit or self._new_trees):
            return None
        changed = [session for session in self._new_credit if session in self._pending]
        added = [self._add_request(session) for session in changed if session not in self._requests]
        grants = [self._grant(self._requests[session]) for session in changed]
        with_trees = filter(None, map(self._requests.get, self._new_trees))
        trees = [(request.request_id, request.session.buffer.rows) for request in with_trees]
        update = BatchUpdate(self._closed, added, grants, trees)
        self._closed = []
        self._new_credit = {}
        self._new_trees = {}
        return update

    def complete(self, result: BatchResult | None, now: float) -> tuple[StepOutput, StepReport]:
        """Take a step's outputs, if there is a step, and advance each round that has an output."""
        if result is None:
            result = BatchResult()
        else:
            self._receive(result)
        requests, self._answerable = self._answerable, {}
        output = StepOutput(len(requests))
        self._step_ended_s = now
        started_s = now - result.duration_s
        num_rows = 0
        for request in requests:
            num_rows += self._advance(request, output, started_s, result.duration_s, now)
            if request in self._answerable and request.outputs[0].is_lookup:
                del self._answerable[request]  # the step's second round leaves in the same message
                self._advance(request, output, now, 0.0, now)
        return output, self._report(result, output.num_rounds, result.num_decode_rows or num_rows)

    def fail(self) -> tuple[StepOutput, StepReport]:
        """Drop the sessions with a round, after the engine has failed."""
        output = self._fail_step([(session, 0) for session in self._pending])
        return output, self._report(BatchResult(), output.num_rounds, 0)

    def read_features(self, span: FeatureRange) -> bytes | None:
        """Return the features of an open session's computed positions, or None if they are missing."""
        features = self._features.get(self._table[span.session_id])
        name = span.feed.projector
        return None if features is None else self._feature_caches[name].read(features[name], span.start, span.end)

    def check_integrity(self) -> None:
        super().check_integrity()
        state = f"{self.sessions} sessions, {len(self._pending)} rounds, {len(self._requests)} requests"
        ready = (session for session in self._table if session.session_id not in self._loading_kv)
        assert self._pending == {session for session in ready if session.round is not None}, state
        assert all(session.is_open for session in (*self._requests, *self._features)), state
        assert set(self._requests.values()) == set(self._by_id.values()), state
        answerable = {request for request in self._by_id.values() if request.outputs and request.session.round}
        assert self._answerable.keys() == answerable, state

    def _add_request(self, session: VerifierSession) -> NewRequest:
        request = self._requests[session] = _Request(next(self._next_request_id), session)
        self._by_id[request.request_id] = request
        self._new_trees[session] = None
        opening = session.ledger.opening
        return NewRequest(
            request.request_id,
            session.ledger.tokens,
            opening.prompt_len,
            opening.sampling,
            choice=opening.choice,
            tenant=opening.tenant,
            cache_scope=opening.cache_scope,
            max_draft_tokens=session.buffer.max_drafts,
            has_fixed_k=opening.has_fixed_k,
            images=opening.images,
        )

    def _grant(self, request: _Request) -> Grant:
        session = request.session
        pending = session.round
        assert pending is not None, session.session_id
        num_rounds = 1 + max(0, pending.credit.last_round - pending.fence.round_id)
        return Grant(
            request.request_id,
            max_outputs=request.num_taken + num_rounds,
            max_head_drafts=self._max_head_drafts(session, pending) if self.info.head else 0,
            position=len(session.ledger.tokens),
            drafts=pending.drafts,
            confidence=tuple(pending.confidence),
            max_lookup_drafts=min(pending.credit.max_lookup_drafts, self.limits.max_draft_tokens),
        )

    def _max_head_drafts(self, session: VerifierSession, pending: PendingRound) -> int:
        return min(pending.credit.max_head_drafts, self.limits.max_draft_tokens, session.output.remaining - 1)

    def _choose_drafts(self, session: VerifierSession, pending: PendingRound) -> VerifyResult | None:
        """Only a task's own drafts are chosen here. The engine takes those of trees and grammars."""
        self._new_credit[session] = None
        return super()._choose_drafts(session, pending) if pending.proposal.tokens else None

    def _update(self, session: VerifierSession, task: VerifyTask) -> None:
        super()._update(session, task)
        self._new_credit[session] = None

    def _on_tree(self, session: VerifierSession) -> VerifyResult | None:
        self._new_trees[session] = None
        return None

    def _on_round(self, session: VerifierSession) -> None:
        if session.session_id in self._loading_kv:
            return
        self._pending.add(session)
        self._new_credit[session] = None
        request = self._requests.get(session)
        if request is not None and request.outputs:
            self._answerable[request] = None

    def _may_commit(self, session: VerifierSession) -> bool:
        """An output serves whichever round is pending when it arrives, so a newer round may always replace one."""
        return False

    def _on_replace(self, session: VerifierSession) -> None:
        self._on_close(session, failed=False)

    def _on_close(self, session: VerifierSession, *, failed: bool) -> None:
        self._pending.discard(session)
        self._features.pop(session, None)
        self._close_request(session)

    def _receive(self, result: BatchResult) -> None:
        self._last_result = result
        self._may_preempt = result.num_blocked + self._num_without_room > 0
        self._curve.observe(result.num_decode_rows, result.duration_s)
        for request_id, output in outputs_of(result):
            request = self._by_id.get(request_id)
            if request is not None:
                request.outputs.append(output)
                if request.session.round is not None:
                    self._answerable[request] = None

    def _advance(self, request: _Request, step: StepOutput, started_s: float, duration_s: float, now: float) -> int:
        """Apply a request's oldest output to its round. Return the rows that it counts as, without fillers."""
        session = request.session
        pending = session.round
        assert pending is not None, session.session_id
        output = request.outputs.popleft()
        timing = pending.end_step(started_s, duration_s, now)
        num_rows = 1 if output.details is None else output.details.num_rows
        try:
            outcome = self._commit(request, pending, output)
        except BaseException as error:  # noqa: BLE001  # any error fails only this session
            step.add(session, pending, num_rows, self._fail_session(session, error))
            return num_rows
        if outcome is None:
            session.touch(now)
            step.add(session, pending, num_rows)
        else:
            num_rows += outcome.verify_len if isinstance(outcome, Verdict) else 0
            if not self._end_round(session, outcome, timing, num_rows, step, next_chain=NO_CHAIN):
                self._pending.discard(session)
        if request.outputs and session.round is not None:
            self._answerable[request] = None
        return num_rows

    def _commit(self, request: _Request, pending: PendingRound, output: RequestOutput) -> Verdict | Resync | None:
        """Return None if the round's prefill continues in a later step."""
        session = request.session
        tokens, details = output.tokens, output.details
        if output.failure:
            raise RuntimeError(f"the engine failed on this request with {output.failure}")
        session.mark_running(None if details is None else details.num_cached_tokens)
        features = None if details is None else details.features
        if not tokens:
            if details is not None and features is not None:
                self._keep_features(session, features, features.start + details.num_rows)
            return None
        num_drafts, num_tokens = self._judge(session, pending, output) if output.width else (0, 1)
        if num_tokens < len(tokens):
            request.outputs.appendleft(output.after(num_tokens, self.info.features))
        else:
            request.num_taken += 1
        scores = NO_DETAILS
        if details is not None and details.scores != NO_SCORES:
            scores = SliceResult((), Scores(details.scores.prompt, details.scores.samples[:num_tokens]))
        samples = (*tokens[:num_tokens], NO_TOKEN)  # which ends a round that has only accepted drafts
        outcome = session.commit(pending, num_drafts, samples, scores, self.info.model_id)
        if session.output.finish is not None or isinstance(outcome, Resync):
            self._close_request(session)
        elif features is not None:
            self._keep_features(session, features, len(session.ledger.tokens) - 1)
        return outcome

    def _judge(self, session: VerifierSession, pending: PendingRound, output: RequestOutput) -> tuple[int, int]:
        """Give a round the drafts that its step verified, unless its task had others. See ``judge`` for the result."""
        tokens, chosen = output.tokens, output.chosen_drafts
        if output.num_head_drafts and (limit := self._max_head_drafts(session, pending)):
            num_drafts = min(output.num_head_drafts, limit)
            num_accepted = min(len(tokens) - 1, num_drafts)
            pending.use_engine_drafts(HEAD, tokens[:num_accepted], num_drafts)
            is_continued = output.num_lookup_drafts and num_drafts == output.num_head_drafts
            return num_drafts, num_accepted if is_continued else num_accepted + 1
        if output.is_lookup and (num_drafts := min(output.num_lookup_drafts or 0, session.output.remaining - 1)):
            num_accepted = min(len(tokens) - 1, num_drafts)
            pending.use_engine_drafts(NGRAM, tokens[:num_accepted], num_drafts)
            return num_drafts, num_accepted + 1
        # A step that was launched ahead may verify drafts beyond the response's limit.
        if chosen is not None and not pending.drafts and (drafts := chosen.tokens[: session.output.remaining - 1]):
            if chosen.from_grammar:
                pending.use_forced_drafts(drafts)
            elif not pending.proposal.tokens:
                row = TreeRow(chosen.tree_id, proposer=chosen.proposer)
                pending.use_chain(Chain(drafts, chosen.confidences[: len(drafts)], row))
        return judge(pending.drafts[: output.width], tokens)

    def _keep_features(self, session: VerifierSession, step: StepFeatures, end: int) -> None:
        """Store a step's features before position ``end``, and queue them for the session's draft worker."""
        if session not in self._features:
            scope = session.ledger.opening.cache_scope
            self._features[session] = {name: cache.new_session(scope) for name, cache in self._feature_caches.items()}
        for name, features in self._features[session].items():
            rows = step.rows[name][: (end - step.start) * self.info.features[name]]
            self._feature_caches[name].extend(features, session.ledger.cache_tokens, step.start, rows)
        self.feeds.set_computed(session.session_id, end)
        span = self.feeds.step_range(session.session_id, step.start, end)
        if span is not None and (data := self.read_features(span)) is not None:
            self.feeds.send_step_features(span, data)

    def _report(self, result: BatchResult, num_rounds: int, num_rows: int) -> StepReport:
        if not num_rounds:  # the step only closed requests, or found no KV space
            return StepReport(self._num_steps)
        self._num_steps += 1
        totals = self._last_result
        return StepReport(
            step_id=self._num_steps,
            sessions=num_rounds,
            tokens=num_rows,
            duration_us=to_us(result.duration_s),
            waiting=totals.num_blocked + self._num_without_room,
            preemptions=totals.num_preemptions + self._num_idle_preemptions,
            recomputed_tokens=totals.num_recomputed_tokens,
            ended_us=to_us(self._step_ended_s),
            draft_round_trip_us=self._draft_round_trip.allowance_us + to_us(result.tree_lead_s),
            cost_curve=self._curve.report(self._num_steps),
        )

    def _preempt_longest_idle(self, now: float) -> None:
        cutoff_s = now - PREEMPT_IDLE_S
        idle = [session for session in self._requests if session.round is None and session.last_active_s <= cutoff_s]
        if idle:
            self._may_preempt = False
            self._num_idle_preemptions += 1
            self._close_request(min(idle, key=lambda session: session.last_active_s))

    def _close_request(self, session: VerifierSession) -> None:
        request = self._requests.pop(session, None)
        if request is not None:
            del self._by_id[request.request_id]
            self._answerable.pop(request, None)
            self._closed.append(request.request_id)
