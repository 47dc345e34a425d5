"""Each drafter's queue of work, and the execution of its batches."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeGuard

from paceline.common.runtime.threads.failure_isolation import isolate_failures, panics_as_errors
from paceline.common.types.draft_tree import Trees
from paceline.common.types.messages import DraftResult, DraftTask, PrefixDigest, Proposal
from paceline.common.types.params import SamplingParams
from paceline.common.types.workers import unversioned
from paceline.draft.intake import QueuedFeatures, feature_deadline
from paceline.draft.sessions import PendingTask
from paceline.drafters.ahead.proposal_paths import ProposalPaths
from paceline.drafters.interface import (
    FEATURE_BYTES,
    NO_PREFILL,
    AheadDrafter,
    AheadRequest,
    AheadResult,
    DeferringDrafter,
    Drafter,
    DraftRequest,
    DraftSession,
    FeatureDrafter,
    Features,
    PrefillingDrafter,
    PrefillReport,
)
from paceline.speculation.tree_timing import TreeSchedule

RoutedResult = tuple[str, DraftResult | Trees]  # (router id, result)
MIN_FEATURE_BATCH_ROWS = 64  # fewer feature rows wait for the next draft task


@dataclass(frozen=True, slots=True)
class AheadWork:
    drafter: AheadDrafter
    requests: tuple[AheadRequest, ...]
    interrupted: Callable[[], bool]  # called in the drafter's thread


@dataclass(frozen=True, slots=True)
class DrafterBatch:
    """One run of a drafter, in this order: close sessions, open sessions, feed features, propose.

    A batch without requests prefills a chunk instead, and then drafts ahead.
    """

    drafter: Drafter
    closed: tuple[str, ...]
    opened: tuple[DraftSession, ...]
    pending: tuple[PendingTask, ...]
    requests: tuple[DraftRequest, ...]  # parallel to ``pending``
    expired: tuple[RoutedResult, ...]  # empty results of tasks past their deadline, to be sent immediately
    features: tuple[QueuedFeatures, ...] = ()
    feature_drafter: FeatureDrafter | None = None  # ``drafter``, if it uses features
    prefiller: PrefillingDrafter | None = None  # ``drafter``, if it prefills
    ahead: AheadWork | None = None
    deferring: DeferringDrafter | None = None  # ``drafter``, if it defers prefills
    proposal_paths: ProposalPaths | None = None  # see Lane


@dataclass(frozen=True, slots=True)
class BatchOutcome:
    proposals: tuple[Proposal, ...]  # parallel to the batch's requests
    started_s: float
    ended_s: float
    evicted: frozenset[str] = frozenset()  # sessions whose features were evicted
    failed: Mapping[str, Exception] = field(default_factory=dict)  # by session id
    ahead: AheadResult = field(default_factory=AheadResult)
    ahead_error: Exception | None = None  # costs only the trees
    prefill: PrefillReport = NO_PREFILL


@dataclass(slots=True)
class Lane:
    """A drafter and its queued work.

    ``changes`` holds sessions to open, or to close (None). They are applied with the next batch, because a drafter's
    state belongs to its own thread. ``open_ids`` are the sessions that the drafter has been given.
    """

    drafter: Drafter
    wait_s: float
    max_ahead_outcomes: int
    queue: dict[str, PendingTask] = field(default_factory=dict)
    changes: dict[str, DraftSession | None] = field(default_factory=dict)
    open_ids: set[str] = field(default_factory=set)
    features: list[QueuedFeatures] = field(default_factory=list)
    running: DrafterBatch | None = None
    feature_drafter: FeatureDrafter | None = None  # ``drafter``, if it uses features
    prefiller: PrefillingDrafter | None = None  # ``drafter``, if it prefills
    deferring: DeferringDrafter | None = None  # ``drafter``, if it defers prefills
    proposal_paths: ProposalPaths | None = None  # drafts ahead for a drafter that cannot do so itself
    ahead_drafter: AheadDrafter | None = None  # that or ``drafter``, if standing requests are served
    ahead_requests: dict[str, AheadRequest] = field(default_factory=dict)  # each stands until the session's next task
    has_new_ahead_request: bool = False
    has_new_commits: bool = False
    has_expired_requests: bool = False  # whose branches the drafter has yet to free

    def __post_init__(self) -> None:
        if serves_standing_requests(self.drafter, self.max_ahead_outcomes):
            if _grows_own_trees(self.drafter):
                self.ahead_drafter = self.drafter
            else:
                self.ahead_drafter = self.proposal_paths = ProposalPaths(self.drafter)
        if isinstance(self.drafter, FeatureDrafter):
            self.feature_drafter = self.drafter
        if isinstance(self.drafter, PrefillingDrafter):
            self.prefiller = self.drafter
        if isinstance(self.drafter, DeferringDrafter):
            self.deferring = self.drafter

    @property
    def has_background_work(self) -> bool:
        """Whether a batch is due even without tasks. Valid only while none is running."""
        return bool(self.changes) or self.has_feature_backlog or self._prefill_pending or self._ahead_pending

    @property
    def _prefill_pending(self) -> bool:
        return self.prefiller is not None and self.prefiller.prefill_pending

    @property
    def _ahead_pending(self) -> bool:
        if self.ahead_drafter is None or not self.ahead_requests:
            return self.has_expired_requests
        has_news = self.has_new_ahead_request or self.has_new_commits or self.has_expired_requests
        return has_news or self.ahead_drafter.ahead_pending

    def request_ahead(self, request: AheadRequest) -> None:
        self.ahead_requests[request.limits.session_id] = request
        self.has_new_ahead_request = True

    def schedule_of(self, session_id: str) -> TreeSchedule | None:
        request = self.ahead_requests.get(session_id)
        return None if request is None else request.schedule

    def expire_ahead_requests(self, now: float) -> None:
        for session_id in [key for key, request in self.ahead_requests.items() if request.expires_s <= now]:
            del self.ahead_requests[session_id]
            self.has_expired_requests = True

    def take_ahead_work(self, now: float) -> AheadWork | None:
        self.expire_ahead_requests(now)
        if self.ahead_drafter is None or not (self.ahead_requests or self.has_expired_requests):
            return None
        self.has_expired_requests = False
        self.has_new_ahead_request = False
        self.has_new_commits = False
        return AheadWork(self.ahead_drafter, tuple(self.ahead_requests.values()), self._has_other_work)

    def _has_other_work(self) -> bool:
        return bool(self.queue or self.changes or self.has_new_ahead_request)

    @property
    def has_feature_backlog(self) -> bool:
        """Whether enough features are queued to justify a batch of their own.

        A draft task follows a small chunk either immediately or much later. Feeding the chunk with that task saves a
        call on a machine that may be computing the target's next step.
        """
        return sum(entry.features.count for entry in self.features) >= MIN_FEATURE_BATCH_ROWS

    def behind_prefill(self, task: DraftTask) -> bool:
        """Whether a task would wait for its own session's prefill, as when only the target had a prefix cache hit.

        The router would count that wait as a loss and stop speculating. A task with a fixed K always waits.
        """
        if not task.token_us or self.prefiller is None or self.running is None or self.running.requests:
            return False
        return self.prefiller.is_prefilling(task.fence.session_id)

    def take_due(self, now: float) -> tuple[list[PendingTask], list[PendingTask]]:
        """Dequeue and return the expired tasks and the runnable tasks.

        The rest wait for features in flight. After one such wait times out, the session's later tasks do not wait.
        """
        late = [pending for pending in self.queue.values() if pending.deadline_s <= now]
        runnable = []
        for pending in self.queue.values():
            if pending.deadline_s > now:
                until_s = self._feature_deadline(pending)
                if until_s <= now:
                    runnable.append(pending)
                    pending.leased.feature_progress.should_wait &= until_s == -math.inf
        for pending in (*late, *runnable):
            del self.queue[pending.task.fence.session_id]
        return late, runnable

    @property
    def feature_wait_deadline(self) -> float | None:
        """The earliest time at which a queued task stops waiting for features; None if the queue is empty."""
        return min((self._feature_deadline(pending) for pending in self.queue.values()), default=None)

    def _feature_deadline(self, pending: PendingTask) -> float:
        return -math.inf if self.feature_drafter is None else feature_deadline(pending, self.wait_s)

    def remove(self, session_id: str) -> list[QueuedFeatures]:
        """Remove a session and return its discarded features."""
        self.queue.pop(session_id, None)
        self.ahead_requests.pop(session_id, None)
        self.changes.pop(session_id, None)
        if session_id in self.open_ids:
            self.changes[session_id] = None
        dropped = [entry for entry in self.features if entry.features.session_id == session_id]
        if dropped:
            self.features = [entry for entry in self.features if entry.features.session_id != session_id]
        return dropped

    def take_changes(self) -> tuple[tuple[str, ...], tuple[DraftSession, ...]]:
        closed = tuple(key for key, session in self.changes.items() if session is None)
        opened = tuple(session for session in self.changes.values() if session is not None)
        self.open_ids.difference_update(closed)
        self.open_ids.update(session.session_id for session in opened)
        self.changes = {}
        return closed, opened


def serves_standing_requests(drafter: Drafter, max_ahead_outcomes: int) -> bool:
    """``max_ahead_outcomes`` limits a draft model's trees, so 0 does not stop a drafter without one."""
    return max_ahead_outcomes > 0 if _grows_own_trees(drafter) else not drafter.needs_features


def _grows_own_trees(drafter: Drafter) -> TypeGuard[AheadDrafter]:
    return isinstance(drafter, AheadDrafter) and drafter.drafts_ahead


# The functions below run in the drafter's thread. A failure on one session costs only that session its drafts.


_PROBE_ID = "\0checkup"  # cannot collide with a real session id
_PROBE_TOKENS = 4


def run_batch(batch: DrafterBatch, clock: Callable[[], float]) -> BatchOutcome:
    """Execute a batch. Blocks, and touches only the drafter.

    An exception propagates only if the drafter itself is broken, rather than one session.
    """
    started_s = clock()
    drafter = batch.drafter
    feature_drafter = batch.feature_drafter
    failed = _apply_updates(batch)
    proposals: list[Proposal] = []
    for requests, result in isolate_failures(drafter.propose, batch.requests) if batch.requests else ():
        if isinstance(result, Exception):
            failed[requests[0].session_id] = result
            proposals.append(empty_proposal(drafter))
        else:
            proposals += result
    prefill = batch.deferring.take_prefill_report() if batch.deferring is not None else NO_PREFILL
    if failed:
        _probe(drafter)
        for session_id in failed:
            drafter.close(session_id)
    if batch.prefiller is not None and not batch.requests:
        batch.prefiller.prefill()
    evicted = feature_drafter.take_evicted() if feature_drafter is not None else frozenset()
    ahead = AheadResult()
    ahead_error = None
    if (work := batch.ahead) is not None and not failed:
        try:
            with panics_as_errors():
                ahead = work.drafter.draft_ahead(work.requests, clock, work.interrupted)
        except Exception as error:  # noqa: BLE001  # the verifier decodes on without trees
            _probe(drafter)
            ahead_error = error
    return BatchOutcome(tuple(proposals), started_s, clock(), evicted, failed, ahead, ahead_error, prefill)


def _apply_updates(batch: DrafterBatch) -> dict[str, Exception]:
    """Apply the batch's session changes and features. Returns the exceptions raised, by session id."""
    failed: dict[str, Exception] = {}
    for session_id in batch.closed:
        batch.drafter.close(session_id)
        if batch.proposal_paths is not None:
            batch.proposal_paths.close(session_id)
    for session in batch.opened:
        if batch.proposal_paths is not None:
            batch.proposal_paths.open(session)
        try:
            batch.drafter.open(session)
        except Exception as error:  # noqa: BLE001  # fails this session only
            failed[session.session_id] = error
    if batch.feature_drafter is not None and batch.features:
        for features, result in isolate_failures(
            batch.feature_drafter.feed, [queued.features for queued in batch.features]
        ):
            if isinstance(result, Exception):
                failed[features[0].session_id] = result
    return failed


def _probe(drafter: Drafter) -> None:
    """Draft for a dummy session. If this raises too, the fault lies with the drafter rather than a session."""
    tokens = [0] * _PROBE_TOKENS
    sampling = SamplingParams(temperature=0.0, max_tokens=_PROBE_TOKENS)
    session = DraftSession(
        session_id=_PROBE_ID,
        lease_epoch=1,
        drafter=drafter.name,
        tokens=tokens,
        digest=PrefixDigest(tokens),
        prompt_len=1,
        sampling=sampling,
        choice=0,
    )
    drafter.open(session)
    try:
        if isinstance(drafter, FeatureDrafter):
            count = _PROBE_TOKENS - 1
            data = bytes(count * drafter.feature_width * FEATURE_BYTES["bfloat16"])
            drafter.feed([Features(_PROBE_ID, 0, count, data)])
        drafter.propose([DraftRequest(_PROBE_ID, _PROBE_TOKENS, 1)])
    finally:
        drafter.close(_PROBE_ID)


def empty_proposal(drafter: Drafter) -> Proposal:
    return Proposal((), unversioned(drafter.name), drafter.model_id)
