"""The draft worker's state machine, without I/O, clocks or threads: sessions, fencing and batching.

    submit ──▶ PendingTask ──plan──▶ DrafterBatch ──run (drafter's thread)──▶ BatchOutcome ──complete──▶ results

A task may ask to draft ahead instead. The drafter then follows the session's commits and sends trees, until the
session's next task or until the request expires. That work yields to every other task.

Each drafter has its own lane with at most one batch running, so an n-gram lookup never waits for a model. All methods
except ``run`` are called from one thread. Times are seconds on a single monotonic clock.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from paceline.common.types.draft_tree import Commits, Trees
from paceline.common.types.errors import InvalidRequest, Overloaded, StaleLease
from paceline.common.types.features import FeatureChunk
from paceline.common.types.messages import DraftResult, DraftTask, Fence, Proposal, Resync, ResyncReason, SessionOpen
from paceline.common.types.params import MAX_DRAFT_TOKENS
from paceline.draft.intake import WAIT_S, FeatureIntake
from paceline.draft.lanes import BatchOutcome, DrafterBatch, Lane, RoutedResult, empty_proposal, run_batch
from paceline.draft.sessions import US_PER_S, LeasedSession, PendingTask
from paceline.drafters.interface import (
    AheadRequest,
    CompiledGrammar,
    DraftedTrees,
    Drafter,
    DraftSession,
    SharedDrafter,
)
from paceline.speculation.tree_timing import TreeSchedule

RETRY_AFTER_S = 1.0
# A standing request lasts for the longer of these. Routers renew it twice a second, and the vLLM plugin every 32 steps.
AHEAD_TTL_S = 2.0
AHEAD_TTL_STEPS = 96


class DraftWorker:
    """Batches draft tasks from many sessions and turns proposals into results.

    Args:
        drafters: the drafters offered.
        default: name of the drafter for sessions that specify none.
        incarnation: this process's id.
        max_sessions: further Open calls are rejected.
        max_queue: further tasks get empty proposals.
        max_draft_tokens: upper bound on K.
        session_ttl_s: a session idle for this long is released.
        max_ahead_outcomes: upper bound on the branches of a draft model's tree.
        feature_wait_s: the longest a task waits for features in flight.
        compile_grammar: starts compiling a new session's grammar. The session gets no drafts until that is done.

    Raises:
        InvalidRequest: the default is not offered, or two drafters share a name.
    """

    def __init__(
        self,
        drafters: Sequence[Drafter],
        default: str,
        *,
        incarnation: str,
        max_sessions: int = 256,
        max_queue: int = 1024,
        max_draft_tokens: int = MAX_DRAFT_TOKENS,
        session_ttl_s: float = 300.0,
        max_ahead_outcomes: int = 16,
        feature_wait_s: float = WAIT_S,
        compile_grammar: Callable[[DraftSession], CompiledGrammar | None] = lambda _: None,
    ) -> None:
        self._feature_wait_s = feature_wait_s
        self._max_ahead_outcomes = max_ahead_outcomes
        self._lanes: dict[str, Lane] = {}
        self._extra_names: dict[str, tuple[str, str]] = {}  # extra name -> (lane name, model id)
        for drafter in drafters:
            self.add(drafter)
        self.default = default
        self._lane(default, "default_drafter")
        self.incarnation = incarnation
        self.max_sessions = max_sessions
        self.max_queue = max_queue
        self.max_draft_tokens = max_draft_tokens
        self._compile_grammar = compile_grammar
        self._ttl_s = session_ttl_s
        self._sessions: dict[str, LeasedSession] = {}
        self.intake = FeatureIntake(incarnation)

    def add(self, drafter: Drafter) -> None:
        """Offer another drafter. Raises InvalidRequest if one of its names is taken."""
        extra_names = drafter.extra_names if isinstance(drafter, SharedDrafter) else {}
        if not {drafter.name, *extra_names}.isdisjoint(self.names):
            raise InvalidRequest("drafters", expected="unique names", got=[*self._lanes, drafter.name])
        self._lanes[drafter.name] = Lane(drafter, self._feature_wait_s, self._max_ahead_outcomes)
        self._extra_names |= {name: (drafter.name, model_id) for name, model_id in extra_names.items()}

    def remove(self, drafter: str) -> None:
        """Withdraw a drafter and close its sessions. Any running batch must not be completed."""
        lane = self._lanes[drafter]
        self._drop_all(leased for leased in self._sessions.values() if self._lanes[leased.lane_name] is lane)
        if lane.running is not None:
            self.intake.release(lane.running.features)
        del self._lanes[drafter]
        self._extra_names = {name: entry for name, entry in self._extra_names.items() if entry[0] != drafter}

    @property
    def drafters(self) -> tuple[str, ...]:
        """The lane names, which exclude the extra names of shared drafters."""
        return tuple(self._lanes)

    @property
    def names(self) -> tuple[str, ...]:
        """All drafter names that a session may select."""
        return (*self._lanes, *self._extra_names)

    @property
    def sessions(self) -> int:
        return len(self._sessions)

    def model_id(self, drafter: str) -> str:
        """Return the model id of a drafter (empty: the default). Raises InvalidRequest if it is unknown."""
        name = drafter or self.default
        return self._extra_names[name][1] if name in self._extra_names else self._lane(name).drafter.model_id

    def open(self, opening: SessionOpen, now: float) -> None:
        """Open a session, or reopen it under a higher lease epoch. Idempotent.

        The numerics class is ignored, because drafts cannot change the output.

        Raises:
            InvalidRequest: the drafter is not offered.
            StaleLease: the session is already held under this epoch or a higher one.
            Overloaded: ``max_sessions`` are open.
        """
        name = opening.drafter or self.default
        lane = self._lane(name)
        leased = self._sessions.get(opening.session_id)
        if leased is not None and opening.lease_epoch <= leased.session.lease_epoch:
            if leased.opened_by(opening):
                leased.session.last_active_s = now
                return
            raise StaleLease(
                f"session {opening.session_id} is held under lease epoch {leased.session.lease_epoch}, "
                f"got {opening.lease_epoch}; reopen it with a higher epoch"
            )
        if leased is not None:
            self._drop(opening.session_id)
        elif len(self._sessions) >= self.max_sessions:
            raise Overloaded(f"{self.max_sessions} sessions are open", retry_after_s=RETRY_AFTER_S)
        leased = LeasedSession(opening, name, lane.drafter.name, now)
        leased.session.grammar = self._compile_grammar(leased.session)
        self._sessions[opening.session_id] = leased
        lane.changes[opening.session_id] = leased.session

    def release(self, session_id: str, lease_epoch: int, *, append_from: int = 0, appended: Sequence[int] = ()) -> bool:
        """Close a session. Returns False if it is not open, or was reopened under a higher epoch.

        ``appended`` holds its final committed tokens, starting at ``append_from``, for drafters that learn from them.
        """
        leased = self._sessions.get(session_id)
        if leased is None or leased.session.lease_epoch > lease_epoch:
            return False
        leased.append_unfenced(append_from, appended)
        self._drop(session_id)
        return True

    def drop_router(self, router_id: str) -> int:
        """Close a router's sessions and return their number."""
        return self._drop_all(leased for leased in self._sessions.values() if leased.router_id == router_id)

    def expire(self, now: float, ttl_s: float | None = None) -> int:
        """Close sessions idle for longer than ``ttl_s`` (default: the session TTL) and return their number."""
        for lane in self._lanes.values():
            lane.expire_ahead_requests(now)
        max_idle_s = self._ttl_s if ttl_s is None else ttl_s
        return self._drop_all(
            leased for leased in self._sessions.values() if now - leased.session.last_active_s > max_idle_s
        )

    def submit(self, router_id: str, task: DraftTask, now: float) -> DraftResult | None:
        """Submit a task. Returns its result if that is known immediately; otherwise ``complete`` returns it later.

        A newer round replaces the session's queued one, which the router has already given up on.
        """
        fence = task.fence
        leased = self._sessions.get(fence.session_id)
        resync = self._check_fence(leased, fence)
        if resync is not None or leased is None:
            return DraftResult(fence, resync or Resync(ResyncReason.UNKNOWN_SESSION))
        leased.session.last_active_s = now
        if fence == leased.fence:  # a retry
            if leased.pending is not None:
                leased.pending.router_id = router_id
            return leased.result
        if not leased.append(task):
            return DraftResult(fence, Resync(ResyncReason.PREFIX_MISMATCH, leased.num_tokens))
        leased.begin_round(fence)
        self.intake.on_round(leased)
        lane = self._lanes[leased.lane_name]
        lane.queue.pop(fence.session_id, None)
        # A round commits one token after the accepted drafts, so the final token needs no draft.
        limit = min(self.max_draft_tokens, leased.num_remaining_tokens - 1)
        max_tokens = min(task.max_draft_tokens, limit)
        pending = PendingTask(leased, task, router_id, now, max_tokens, min(task.max_lookup_tokens, limit))
        if task.tree_interval_us:
            self._request_ahead(pending, lane, now)
            return leased.finish_round(DraftResult(fence, empty_proposal(lane.drafter)))
        lane.ahead_requests.pop(fence.session_id, None)
        if max_tokens <= 0 or not leased.can_draft or self._num_queued() >= self.max_queue or lane.behind_prefill(task):
            return leased.finish_round(DraftResult(fence, empty_proposal(lane.drafter)))
        leased.pending = lane.queue[fence.session_id] = pending
        return None

    def commit(self, router_id: str, commits: Commits, now: float) -> None:
        """Extend the texts of sessions that are drafted ahead. Their next task checks the digest and fills any gap."""
        schedule = None
        tokens = list(commits.tokens)
        end = 0
        rows = zip(commits.session_ids, commits.lease_epochs, commits.positions, commits.counts, strict=True)
        for session_id, lease_epoch, position, count in rows:
            end += count
            leased = self._sessions.get(session_id)
            if leased is None or leased.router_id != router_id or leased.session.lease_epoch != lease_epoch:
                continue
            leased.append_unfenced(position, tokens[end - count : end])
            lane = self._lanes[leased.lane_name]
            request = lane.ahead_requests.get(session_id)
            # Commits may have been queued for long, so only a renewal shows that the router still has the session.
            if request is not None and now < request.expires_s:
                leased.session.last_active_s = now
                request.schedule = schedule = schedule or TreeSchedule.after(commits, now, request.schedule)
                lane.has_new_commits = True

    def feed(self, source: str, chunk: FeatureChunk) -> None:
        """Queue context features from the stream ``source``. ``intake.reply`` returns what to send back."""
        leased = self._sessions.get(chunk.session_id)
        leased = None if leased is not None and leased.failed else leased
        lane = self._lanes[leased.lane_name] if leased is not None else None
        queued = self.intake.receive(source, chunk, leased, lane.feature_drafter if lane is not None else None)
        if queued is not None and lane is not None:
            lane.features.append(queued)

    def plan(self, drafter: str, now: float) -> DrafterBatch | None:
        """Collect a drafter's queued work into one batch. Returns None if there is none or the drafter is busy.

        Tasks past their deadline get empty results in ``batch.expired``. Tasks whose features are in flight stay queued
        (see ``feature_wait_deadline``).
        """
        lane = self._lanes[drafter]
        if not self.has_work(drafter):
            return None
        late, runnable = lane.take_due(now)
        if not (late or runnable or lane.has_background_work):
            return None
        ahead = None if runnable or lane.features else lane.take_ahead_work(now)
        closed, opened = lane.take_changes()
        requests = tuple(pending.to_request(now) for pending in runnable)
        expired = tuple(
            routed
            for pending in late
            if (routed := self._finish(pending, empty_proposal(lane.drafter), BatchOutcome((), now, now), now))
        )
        features = tuple(lane.features)
        lane.features = []
        lane.running = DrafterBatch(
            drafter=lane.drafter,
            closed=closed,
            opened=opened,
            pending=tuple(runnable),
            requests=requests,
            expired=expired,
            features=features,
            feature_drafter=lane.feature_drafter,
            prefiller=lane.prefiller,
            ahead=ahead,
            deferring=lane.deferring,
            proposal_paths=lane.proposal_paths,
        )
        return lane.running

    def has_work(self, drafter: str) -> bool:
        lane = self._lanes[drafter]
        return lane.running is None and (bool(lane.queue) or lane.has_background_work)

    def feature_wait_deadline(self, drafter: str) -> float | None:
        """Return when to call ``plan`` again because a wait for features times out, or None if no task waits."""
        lane = self._lanes[drafter]
        return None if lane.running is not None else lane.feature_wait_deadline

    run = staticmethod(run_batch)

    def complete(self, batch: DrafterBatch, outcome: BatchOutcome | None, now: float) -> list[RoutedResult]:
        """Turn a batch's outcome into results. If ``outcome`` is None (the drafter failed), they are empty.

        Superseded rounds and sessions that were released or reopened in the meantime get no result.
        """
        lane = self._lanes[batch.drafter.name]
        assert lane.running is batch, "complete() of a batch that is not running"
        lane.running = None
        self.intake.release(batch.features)
        if outcome is None:
            fed_ids = frozenset(queued.features.session_id for queued in batch.features)
            outcome = BatchOutcome((empty_proposal(batch.drafter),) * len(batch.requests), now, now, fed_ids)
        for session_id in outcome.evicted:
            leased = self._sessions.get(session_id)
            if leased is not None and self._lanes[leased.lane_name] is lane:
                self.intake.on_evicted(leased)
        finished = [*zip(batch.pending, outcome.proposals, strict=True)]
        for session_id in outcome.failed.keys() - lane.changes.keys():  # skip sessions closed or reopened since
            self._sessions[session_id].failed = True
            lane.ahead_requests.pop(session_id, None)
            if session_id in lane.queue:
                finished.append((lane.queue.pop(session_id), empty_proposal(lane.drafter)))
        results = []
        for pending, proposal in finished:
            assert len(proposal.tokens) <= max(pending.max_tokens, pending.max_lookup_tokens), (proposal, pending)
            routed = self._finish(pending, proposal, outcome, now)
            if routed is not None:
                results.append(routed)
        return results + self._finish_ahead(lane, outcome)

    def _finish_ahead(self, lane: Lane, outcome: BatchOutcome) -> list[RoutedResult]:
        """Return one ``Trees`` for each router and verifier step."""
        if outcome.ahead_error is not None:  # until routers renew them
            lane.ahead_requests.clear()
        trees = DraftedTrees.of(outcome.ahead.trees)
        groups = defaultdict(list)
        for row in trees.rows:
            request = row.request
            session_id = request.limits.session_id
            if session_id in lane.ahead_requests and session_id not in lane.changes:
                leased = self._sessions[session_id]
                fields = (  # in the order of the columns of ``Trees``
                    session_id,
                    leased.session.lease_epoch,
                    request.round_id,
                    row.position,
                    row.proposer,
                    row.max_draft_tokens,
                    row.tokens,
                    row.confidences,
                    row.row_costs,
                )
                groups[leased.router_id, request.schedule].append(fields)
        taken_s = outcome.ended_s if trees.taken_s is None else trees.taken_s
        return [
            (router_id, Trees._make((*zip(*rows, strict=True), trees.draft_step_us, schedule.echo_us(taken_s))))
            for (router_id, schedule), rows in groups.items()
        ]

    def check_integrity(self) -> None:
        for name, lane in self._lanes.items():
            session_ids = {
                session_id for session_id, leased in self._sessions.items() if self._lanes[leased.lane_name] is lane
            }
            opening = {session_id for session_id, session in lane.changes.items() if session is not None}
            closing = lane.changes.keys() - opening
            assert session_ids == (lane.open_ids - closing) | opening, (name, session_ids, lane.open_ids, lane.changes)
            running = lane.running.pending if lane.running else ()
            for session_id in session_ids:
                pending = self._sessions[session_id].pending
                known = pending is None or pending is lane.queue.get(session_id) or pending in running
                assert known, (name, session_id, pending)
            assert lane.queue.keys() | lane.ahead_requests.keys() <= session_ids, (name, lane, session_ids)
        assert len(self._sessions) <= self.max_sessions, (len(self._sessions), self.max_sessions)
        assert self._num_queued() <= self.max_queue, (self._num_queued(), self.max_queue)

    def _lane(self, name: str, field_name: str = "drafter") -> Lane:
        lane_name, _ = self._extra_names.get(name, (name, ""))
        lane = self._lanes.get(lane_name)
        if lane is None:
            offered = ", ".join(self.names) or "none"
            raise InvalidRequest(field_name, expected=f"a drafter offered here ({offered})", got=name)
        return lane

    def _check_fence(self, leased: LeasedSession | None, fence: Fence) -> Resync | None:
        if fence.incarnation != self.incarnation:
            return Resync(ResyncReason.OTHER_INCARNATION, leased.num_tokens if leased else 0)
        return leased.check_fence(fence) if leased else None

    def _request_ahead(self, pending: PendingTask, lane: Lane, now: float) -> None:
        """Rejection mode is excluded: whether a round finds a path would depend on the noise that drafts it."""
        leased = pending.leased
        if lane.ahead_drafter is None:
            return
        if leased.can_draft and pending.max_tokens > 0 and not leased.session.sampling.rejects:
            interval_s = pending.task.tree_interval_us / US_PER_S
            schedule = lane.schedule_of(leased.session.session_id) or TreeSchedule(now + interval_s / 2, interval_s)
            round_id = pending.task.fence.round_id
            expires_s = now + max(AHEAD_TTL_S, AHEAD_TTL_STEPS * interval_s)
            limits = pending.to_request(now)
            lane.request_ahead(AheadRequest(limits, round_id, self._max_ahead_outcomes, schedule, expires_s))
        else:
            lane.ahead_requests.pop(leased.session.session_id, None)

    def _num_queued(self) -> int:
        return sum(len(lane.queue) for lane in self._lanes.values())

    def _drop_all(self, chosen: Iterable[LeasedSession]) -> int:
        session_ids = [leased.session.session_id for leased in chosen]
        for session_id in session_ids:
            self._drop(session_id)
        return len(session_ids)

    def _drop(self, session_id: str) -> None:
        leased = self._sessions.pop(session_id)
        if (grammar := leased.session.grammar) is not None:
            grammar.state.cancel()
        self.intake.release(self._lanes[leased.lane_name].remove(session_id))

    def _finish(
        self, pending: PendingTask, proposal: Proposal, outcome: BatchOutcome, now: float
    ) -> RoutedResult | None:
        fence = pending.task.fence
        leased = self._sessions.get(fence.session_id)
        if leased is None or leased.pending is not pending:
            return None
        timing = pending.timing(outcome.started_s, outcome.ended_s, now)
        prefill_us = round(outcome.prefill.duration_s * US_PER_S)
        deferred = fence.session_id in outcome.prefill.deferred
        return pending.router_id, leased.finish_round(DraftResult(fence, proposal, timing, prefill_us, deferred))
