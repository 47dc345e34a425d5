"""The gRPC layer of a draft worker: converts messages, calls ``DraftWorker`` and runs its lanes."""

import asyncio
import contextlib
import logging
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, count
from typing import Any

import grpc

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc.calls import Context
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.runtime.worker.service import Runner, WorkerService
from paceline.common.runtime.worker.streams import RouterStream, Streams, reading
from paceline.common.runtime.worker.watchdog import STALL_TIMEOUT_S, Watchdog
from paceline.common.types import wire
from paceline.common.types.draft_tree import Trees
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.facts import DraftPart, DraftRun
from paceline.common.types.messages import EMPTY_PROPOSAL, DraftResult, DraftTask
from paceline.common.types.wire import from_chunk, to_want
from paceline.common.types.workers import CacheTier, unversioned
from paceline.draft.intake import WINDOW_BYTES, FeatureIntake
from paceline.draft.lanes import BatchOutcome, DrafterBatch, RoutedResult
from paceline.draft.sessions import PendingTask
from paceline.draft.worker import DraftWorker
from paceline.drafters.interface import AheadResult, Drafter
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as pb
from paceline.v1.draft_pb2_grpc import DraftServiceServicer, add_DraftServiceServicer_to_server

log = logging.getLogger(__name__)

REDIS_REPORT_INTERVAL_S = 0.5


class DraftStream(RouterStream):
    """The result stream to one router. On overflow results are dropped, which the router treats like late ones."""

    def _overflow(self, message: Any) -> None:
        log.warning(
            "router %s is not reading its stream; dropped %d draft results", self.router_id, len(message.results)
        )


class DraftStreams(Streams):
    def __init__(self) -> None:
        super().__init__(DraftStream, pb.DraftBatchResult(leaving=True))
        self._reports: dict[str, pb.DraftBatchResult] = {}

    def add(self) -> RouterStream:
        stream = super().add()
        for report in self._reports.values():
            stream.send(report)
        return stream

    def report_redis(self, state: CacheTier) -> None:
        self._report("redis", pb.DraftBatchResult(redis=pb.RedisState(place=state.place, trouble=state.trouble)))

    def report_versions(self, drafters: Iterable[pb.DrafterDescription]) -> None:
        self._report("versions", pb.DraftBatchResult(versions=pb.DrafterVersions(drafters=drafters)))

    def _report(self, subject: str, report: pb.DraftBatchResult) -> None:
        """Send a report to all current and future streams, if it has changed."""
        if report != self._reports.get(subject):
            self._reports[subject] = report
            for stream in self._open:
                stream.send(report)

    def deliver(self, routed: Iterable[RoutedResult]) -> None:
        """Send one message per router. Results for disconnected routers are dropped."""
        by_router: dict[str, list[DraftResult | Trees]] = defaultdict(list)
        for router_id, result in routed:
            by_router[router_id].append(result)
        for router_id, results in by_router.items():
            if (stream := self.latest(router_id)) is not None:
                _send(stream, results)


def _send(stream: RouterStream, results: Sequence[DraftResult | Trees]) -> None:
    message = pb.DraftBatchResult()
    replies = []
    for result in results:
        if isinstance(result, Trees):
            wire.to_trees(result, message.tree_columns.add())
        else:
            replies.append(result)
    wire.write_draft_results(replies, message)
    stream.send(message)


class RedisReporter:
    def __init__(self, streams: DraftStreams, state: Callable[[], CacheTier]) -> None:
        self._streams = streams
        self._state = state

    async def run(self) -> None:
        while True:
            self._streams.report_redis(self._state())
            await asyncio.sleep(REDIS_REPORT_INTERVAL_S)

    def close(self) -> None:
        pass


class FeatureStream:
    """The feature stream from one target. Replies accumulate in the intake, so at most one is buffered here."""

    def __init__(self, name: str, intake: FeatureIntake) -> None:
        self.name = name
        self._intake = intake
        self._ready = asyncio.Event()
        self._closed = False
        self._credit_bytes = 0  # granted to the target and not yet used

    def charge(self, num_bytes: int) -> None:
        """Charge a chunk to the stream's credit. Raises InvalidRequest if it exceeds the credit."""
        if num_bytes > self._credit_bytes:
            expected = f"at most {self._credit_bytes} bytes, the remaining credit (window: {WINDOW_BYTES})"
            raise InvalidRequest("data", expected=expected, got=num_bytes)
        self._credit_bytes -= num_bytes

    def wake(self) -> None:
        """Wake the sender if a reply is due."""
        if self._intake.reply_due(self.name):
            self._ready.set()

    def close(self) -> None:
        self._closed = True
        self._ready.set()

    async def __aiter__(self) -> AsyncIterator[pb.FeatureCredit]:
        while not self._closed:
            self._ready.clear()
            reply = self._intake.reply(self.name)
            if reply is None:
                await self._ready.wait()
            else:
                self._credit_bytes += reply.credit
                yield pb.FeatureCredit(bytes=reply.credit, wants=[to_want(want) for want in reply.wants])


class FeatureStreams:
    def __init__(self, intake: FeatureIntake) -> None:
        self._intake = intake
        self._open: dict[str, FeatureStream] = {}
        self._names = count(1)

    def open(self) -> FeatureStream:
        name = str(next(self._names))
        self._intake.opened(name)
        stream = self._open[name] = FeatureStream(name, self._intake)
        return stream

    def remove(self, stream: FeatureStream) -> None:
        del self._open[stream.name]
        self._intake.closed(stream.name)

    def wake(self) -> None:
        for stream in self._open.values():
            stream.wake()

    def close(self) -> None:
        for stream in self._open.values():
            stream.close()


MAX_FAILURES = 3  # consecutive failed runs; failures of single sessions do not count
RUN_LIMIT_S = 120.0


class DrafterFailed(Exception):
    """A drafter has failed permanently, and the process should be replaced."""


class LaneRunner:
    """Runs one drafter's batches in sequence, in its own thread: plan, run, complete, deliver.

    Args:
        drafter: the lane's name.
        thread: the drafter's thread, which ``close`` closes.
        deliver: called with results as soon as they are ready.
        observe: called after every run that had draft requests or drafted ahead.
        clock: monotonic seconds.
        run_limit_s: a longer run counts as hung.
    """

    def __init__(
        self,
        worker: DraftWorker,
        drafter: str,
        thread: ComputeThread,
        *,
        deliver: Callable[[Iterable[RoutedResult]], None],
        observe: Callable[[DraftRun], None] | None,
        clock: Callable[[], float],
        run_limit_s: float = RUN_LIMIT_S,
    ) -> None:
        self.drafter = drafter
        self._worker = worker
        self._deliver = deliver
        self._observe = observe
        self._clock = clock
        self._run_limit_s = run_limit_s
        self._thread = thread
        self._wakeup = asyncio.Event()
        self._num_failures = 0
        self._warn = RateLimitedLogger(log)

    def wake(self) -> None:
        if self._worker.has_work(self.drafter):
            self._wakeup.set()

    def close(self) -> None:
        """Close the thread without interrupting a run in progress."""
        self._thread.close()

    async def run(self) -> None:
        """Run until cancelled. Raises DrafterFailed after MAX_FAILURES consecutive failures or one hung run."""
        while True:
            batch = self._worker.plan(self.drafter, self._clock())
            if batch is None:
                self._wakeup.clear()
                await self._until_woken()
                continue
            self._deliver(batch.expired)
            await self._run(batch)
            if batch.ahead is not None:
                await asyncio.sleep(0)  # the stream writes the trees before the next run takes the GIL

    async def _until_woken(self) -> None:
        """Wait for new work, or until a task's wait for features times out."""
        until_s = self._worker.feature_wait_deadline(self.drafter)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None if until_s is None else max(0.0, until_s - self._clock())):
                await self._wakeup.wait()

    async def _run(self, batch: DrafterBatch) -> None:
        start_ns = time.time_ns()
        error: Exception | None = None
        outcome: BatchOutcome | None = None
        try:
            outcome = await self._compute(batch)
            self._num_failures = 0
            for session_id, cause in outcome.failed.items():
                # Non-finite logits come from the input or the weights. Anything else is a bug: log its traceback.
                bug = None if isinstance(cause, FloatingPointError) else cause
                self._warn("drafter %s failed on session %s: %r", self.drafter, session_id, cause, cause=bug)
            if outcome.ahead_error is not None:
                cause = outcome.ahead_error
                self._warn("drafter %s failed to draft ahead: %r", self.drafter, cause, cause=cause)
        except Exception as caught:
            log.exception("drafter %s failed on a batch of %d sessions", self.drafter, len(batch.requests))
            error = caught
            self._num_failures += 1
        # Drafts are advisory, so after a failure routers continue with empty proposals.
        self._deliver(self._worker.complete(batch, outcome, self._clock()))
        if (batch.requests or batch.ahead) and self._observe is not None:
            self._observe(_run_record(batch, outcome, start_ns, error))
        if isinstance(error, DrafterFailed):
            raise error
        if error is not None and self._num_failures >= MAX_FAILURES:
            raise DrafterFailed(f"drafter {self.drafter}: {self._num_failures} consecutive runs failed") from error

    async def _compute(self, batch: DrafterBatch) -> BatchOutcome:
        try:
            return await self._thread.run(partial(DraftWorker.run, batch, self._clock), limit_s=self._run_limit_s)
        except TimeoutError as error:
            raise DrafterFailed(f"drafter {self.drafter}: a run was {error}") from error


def _run_record(batch: DrafterBatch, outcome: BatchOutcome | None, start_ns: int, error: Exception | None) -> DraftRun:
    lengths = [len(proposal.tokens) for proposal in outcome.proposals] if outcome else [0] * len(batch.requests)
    ahead = outcome.ahead if outcome else AheadResult()
    return DraftRun(
        drafter=unversioned(batch.drafter.name),
        model_id=batch.drafter.model_id,
        start_ns=start_ns,
        end_ns=time.time_ns(),
        parts=tuple(map(_part, batch.pending, lengths)),
        error=type(error).__name__ if error else "",
        ahead=batch.ahead is not None,
        num_nodes=ahead.num_nodes,
        num_branches=ahead.num_branches,
        needed_s=ahead.needed_s,
    )


def _part(pending: PendingTask, drafted: int) -> DraftPart:
    fence = pending.task.fence
    asked = pending.max_lookup_tokens if drafted > pending.max_tokens else pending.max_tokens
    return DraftPart(pending.task.trace, fence.session_id, fence.round_id, asked, drafted)


SERVICE_NAME = pb.DESCRIPTOR.services_by_name["DraftService"].full_name


class DraftService(WorkerService, DraftServiceServicer):
    """Serves one DraftWorker. The service fails when any drafter fails permanently.

    Args:
        worker: accessed only from the event loop's thread.
        description: the response to Describe.
        threads: by name, for drafters bound to the thread that created them. The others get new threads.
        background_tasks: run on the event loop on behalf of drafters.
        redis_state: reported to routers, if completions are shared through Redis.
        observe: called after every run that had draft requests or drafted ahead.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        worker: DraftWorker,
        description: pb.DraftDescription,
        *,
        threads: Mapping[str, ComputeThread] | None = None,
        background_tasks: Sequence[Runner] = (),
        redis_state: Callable[[], CacheTier] | None = None,
        observe: Callable[[DraftRun], None] | None = None,
        clock: Callable[[], float] = time.monotonic,
        run_limit_s: float = RUN_LIMIT_S,
        stall_timeout_s: float = STALL_TIMEOUT_S,
    ) -> None:
        streams = DraftStreams()
        self._features = FeatureStreams(worker.intake)
        threads = {name: (threads or {}).get(name) or ComputeThread(f"drafter-{name}") for name in worker.drafters}
        if redis_state is not None:
            background_tasks = [*background_tasks, RedisReporter(streams, redis_state)]

        def deliver(results: Iterable[RoutedResult]) -> None:
            streams.deliver(results)
            self._features.wake()  # the run may have freed credit

        self._new_lane = partial(
            LaneRunner, worker, deliver=deliver, observe=observe, clock=clock, run_limit_s=run_limit_s
        )
        lanes = [self._new_lane(name, thread) for name, thread in threads.items()]
        watchdogs = [Watchdog(f"drafter {name}", thread.progress, stall_timeout_s) for name, thread in threads.items()]
        super().__init__(
            "draft worker", worker, description, streams, [*lanes, *watchdogs, *background_tasks], log=log, clock=clock
        )
        self._worker = worker
        self._lanes = lanes
        self._report_versions = streams.report_versions
        self._versions: dict[str, Sequence[pb.DrafterDescription]] = {}  # by lane

    def add_runner(self, runner: Runner) -> None:
        """Call this before ``start``."""
        self._runners = [*self._runners, runner]

    async def serve_version(
        self, drafter: Drafter, descriptions: Sequence[pb.DrafterDescription], thread: ComputeThread
    ) -> None:
        """Offer a learned version to routers until cancelled. Raises DrafterFailed."""
        self._worker.add(drafter)
        self._lanes.append(lane := self._new_lane(drafter.name, thread))
        self._versions[drafter.name] = descriptions
        self._report_versions(chain(*self._versions.values()))
        try:
            await lane.run()
        finally:
            del self._versions[drafter.name]
            self._report_versions(chain(*self._versions.values()))
            self._lanes.remove(lane)
            self._worker.remove(drafter.name)
            self._features.wake()

    async def _open(self, request: common.SessionOpen) -> str:
        opening = wire.from_open(request)
        self._require_not_draining()
        self._worker.open(opening, self._clock())
        self._changed()
        return self._worker.model_id(opening.drafter)

    def _release(self, request: common.ReleaseRequest) -> bool:
        return self._worker.release(
            request.session_id, request.lease_epoch, append_from=request.append_from, appended=request.appended
        )

    # The generated stubs dictate the RPCs' names and signatures.
    async def Features(  # noqa: N802
        self, request_iterator: AsyncIterator[pb.FeatureChunk], context: Context
    ) -> AsyncIterator[pb.FeatureCredit]:
        stream = self._features.open()
        try:
            async with reading(self._feed(request_iterator, stream), stream, context):
                async for message in stream:
                    yield message
        finally:
            self._features.remove(stream)

    async def stop(self) -> None:
        self._features.close()
        await super().stop()

    async def _feed(self, chunks: AsyncIterator[pb.FeatureChunk], stream: FeatureStream) -> None:
        async for message in chunks:
            if message is None:  # see ``common.runtime.rpc.calls``
                continue
            try:
                stream.charge(len(message.data))
            except InvalidRequest as error:
                self._warn("dropped features that exceed a verifier's flow-control credit: %s", error)
                continue
            try:
                self._worker.feed(stream.name, from_chunk(message))
            except Exception as error:  # noqa: BLE001  # features are best effort
                self._warn("dropped a malformed feature chunk from a verifier: %r", error)
                self._worker.intake.return_credit(stream.name, len(message.data))
            stream.wake()
            self._wake()

    def _take(self, message: pb.DraftBatch, stream: RouterStream) -> None:
        now = self._clock()
        tasks = [task for run in message.tasks for task in self._read_tasks(run, stream)]
        submitted = [self._submit(stream.router_id, task, now) for task in tasks]
        if results := [result for result in submitted if result is not None]:
            _send(stream, results)
        for commits in message.commits:
            try:
                self._worker.commit(stream.router_id, wire.from_commits(commits), now)
            except InvalidRequest as error:
                self._warn("router %s sent malformed commits: %s", stream.router_id, error)
        self._features.wake()  # evicted features may have been requested again

    def _read_tasks(self, message: pb.DraftTask, stream: RouterStream) -> list[DraftTask]:
        try:
            return wire.read_draft_tasks(message)
        except Exception as error:  # noqa: BLE001  # must not affect the other tasks in the batch
            self._warn("router %s sent a malformed draft task: %r", stream.router_id, error)
            stream.send(pb.DraftBatchResult(results=[pb.DraftResult(fence=message.fence, proposal=pb.DraftProposal())]))
            return []

    def _submit(self, router_id: str, task: DraftTask, now: float) -> DraftResult | None:
        try:
            return self._worker.submit(router_id, task, now)
        except Exception as error:  # noqa: BLE001  # must not affect the other tasks in the batch
            self._warn("router %s sent an invalid draft task: %r", router_id, error)
            return DraftResult(task.fence, EMPTY_PROPOSAL)

    def _wake(self) -> None:
        for lane in self._lanes:
            lane.wake()

    def _changed(self) -> None:
        self._wake()  # drafters must see opened and closed sessions

    def _on_router_gone(self, router_id: str, dropped: int) -> None:
        self._changed()


def add_to(service: DraftService) -> Callable[[grpc.aio.Server], None]:
    """Return the ``add`` callback for WorkerServer."""
    return lambda server: add_DraftServiceServicer_to_server(service, server)  # type: ignore[no-untyped-call]
