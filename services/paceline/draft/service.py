"""DraftService over grpc.aio: translate, call the worker, translate."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any

import grpc

from paceline.draft.worker import WINDOW_BYTES, Answer, DrafterBatch, DraftReply, DraftWorker, Intake, Outcome
from paceline.nouns import wire
from paceline.nouns.errors import InvalidRequest
from paceline.nouns.facts import DraftPart, DraftRun
from paceline.nouns.messages import DraftResult
from paceline.nouns.wire import from_chunk, to_want
from paceline.runtime.calls import Context, told
from paceline.runtime.complaints import Complaints
from paceline.runtime.compute import ComputeThread
from paceline.runtime.worker import RouterStream, Runner, Streams, WorkerService, reading
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as pb
from paceline.v1.draft_pb2_grpc import DraftServiceServicer, add_DraftServiceServicer_to_server

log = logging.getLogger(__name__)


# Answers --------------------------------------------------------------------------------------------------------------


class DraftStream(RouterStream):
    """The answers' way back to one router. One that doesn't read loses them, as it would lose late ones."""

    def _overflow(self, message: Any) -> None:
        log.warning("router %s does not read its answers; %d dropped", self.router_id, len(message.results))


class DraftStreams(Streams):
    """All open streams."""

    def __init__(self) -> None:
        super().__init__(DraftStream, pb.DraftBatchResult(leaving=True))

    def deliver(self, answers: Iterable[Answer]) -> None:
        """Send answers, those of one router as one message; those of routers that are gone are dropped."""
        by_router: dict[str, list[DraftResult]] = {}
        for router_id, result in answers:
            by_router.setdefault(router_id, []).append(result)
        for router_id, results in by_router.items():
            stream = self.latest(router_id)
            if stream is not None:
                stream.send(pb.DraftBatchResult(results=[wire.to_draft_result(result) for result in results]))


# Features -------------------------------------------------------------------------------------------------------------


class FeatureStream:
    """One target's stream. What is to be told on it waits in the intake, so that there is at most one message here."""

    def __init__(self, name: str, intake: Intake) -> None:
        self.name = name
        self._intake = intake
        self._ready = asyncio.Event()
        self._closed = False
        self._credit = 0  # bytes granted and not sent yet

    def received(self, size: int) -> None:
        """Raises InvalidRequest if the target sends more than it was granted."""
        if size > self._credit:
            expected = f"at most {self._credit} bytes, what was granted (window: {WINDOW_BYTES})"
            raise InvalidRequest("data", expected=expected, got=size)
        self._credit -= size

    def wake(self) -> None:
        """There may be something to tell."""
        if self._intake.reply_due(self.name):
            self._ready.set()

    def close(self) -> None:
        """End the stream."""
        self._closed = True
        self._ready.set()

    async def __aiter__(self) -> AsyncIterator[pb.FeatureCredit]:
        while not self._closed:
            self._ready.clear()
            reply = self._intake.reply(self.name)
            if reply is None:
                await self._ready.wait()
            else:
                self._credit += reply.credit
                yield _message(reply)


class FeatureStreams:
    """All open ones."""

    def __init__(self, intake: Intake) -> None:
        self._intake = intake
        self._open: dict[str, FeatureStream] = {}
        self._names = count(1)

    def open(self) -> FeatureStream:
        """A target opened a stream."""
        name = str(next(self._names))
        self._intake.opened(name)
        stream = self._open[name] = FeatureStream(name, self._intake)
        return stream

    def remove(self, stream: FeatureStream) -> None:
        """A stream is over."""
        del self._open[stream.name]
        self._intake.closed(stream.name)

    def wake(self) -> None:
        """There may be something to tell on any of them."""
        for stream in self._open.values():
            stream.wake()

    def close(self) -> None:
        """End all of them."""
        for stream in self._open.values():
            stream.close()


def _message(reply: DraftReply) -> pb.FeatureCredit:
    return pb.FeatureCredit(bytes=reply.credit, wants=[to_want(want) for want in reply.wants])


# Runs -----------------------------------------------------------------------------------------------------------------
# Each drafter's batches run one after the other, in a thread of its own.


MAX_FAILURES = 3  # runs in a row in which the drafter failed, and not a session
RUN_LIMIT_S = 120.0


class DrafterFailed(Exception):
    """A drafter cannot be relied on any more; the process should be replaced."""


class LaneRunner:
    """Plan, run, complete, deliver; then wait for the next wake-up.

    Args:
        drafter: the lane's name.
        thread: the drafter's own; ``close`` closes it.
        deliver: takes answers as soon as there are any.
        observe: told of every run.
        clock: monotonic seconds.
        run_limit_s: a run that takes longer is stuck.
    """

    def __init__(
        self,
        worker: DraftWorker,
        drafter: str,
        thread: ComputeThread,
        *,
        deliver: Callable[[Iterable[Answer]], None],
        observe: Callable[[DraftRun], None] | None,
        clock: Callable[[], float],
        run_limit_s: float = RUN_LIMIT_S,
    ) -> None:
        self.drafter = drafter
        self._worker, self._deliver, self._observe, self._clock = worker, deliver, observe, clock
        self._run_limit_s = run_limit_s
        self._thread = thread
        self._work = asyncio.Event()
        self._failures = 0
        self._complain = Complaints(log)

    def wake(self) -> None:
        """Something was submitted, opened or released."""
        if self._worker.has_work(self.drafter):
            self._work.set()

    def close(self) -> None:
        """Give the thread back; a run under way ends by itself."""
        self._thread.close()

    async def run(self) -> None:
        """Work until cancelled. Raises DrafterFailed after MAX_FAILURES failed runs in a row, or one that is stuck."""
        while True:
            batch = self._worker.plan(self.drafter, self._clock())
            if batch is None:
                self._work.clear()
                await self._until_woken()
                continue
            self._deliver(batch.expired)
            await self._run(batch)

    async def _until_woken(self) -> None:
        """Wait for work, or until a task has waited long enough for its features."""
        until = self._worker.held_until(self.drafter)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None if until is None else max(0.0, until - self._clock())):
                await self._work.wait()

    async def _run(self, batch: DrafterBatch) -> None:
        start_ns = time.time_ns()
        error: Exception | None = None
        outcome: Outcome | None = None
        try:
            outcome = await self._compute(batch)
            self._failures = 0
            for session_id, cause in outcome.failed.items():
                # Logits that are no numbers come of what it was fed or of its weights; all else is a bug.
                bug = None if isinstance(cause, FloatingPointError) else cause
                self._complain("drafter %s broke on session %s: %r", self.drafter, session_id, cause, cause=bug)
        except Exception as caught:
            log.exception("drafter %s failed on %d sessions", self.drafter, len(batch.asks))
            error = caught
            self._failures += 1
        # Drafts are advisory: routers go on with empty ones.
        self._deliver(self._worker.complete(batch, outcome, self._clock()))
        if batch.asks and self._observe is not None:
            self._observe(_told(batch, outcome, start_ns, error))
        if isinstance(error, DrafterFailed):
            raise error
        if error is not None and self._failures >= MAX_FAILURES:
            raise DrafterFailed(f"drafter {self.drafter}: {self._failures} runs in a row failed") from error

    async def _compute(self, batch: DrafterBatch) -> Outcome:
        try:
            return await self._thread.run(partial(DraftWorker.run, batch, self._clock), limit_s=self._run_limit_s)
        except TimeoutError as error:
            raise DrafterFailed(f"drafter {self.drafter}: a run was {error}") from error


def _told(batch: DrafterBatch, outcome: Outcome | None, start_ns: int, error: Exception | None) -> DraftRun:
    lengths = [len(proposal.tokens) for proposal in outcome.proposals] if outcome else [0] * len(batch.asks)
    return DraftRun(
        drafter=batch.drafter.name,
        model_id=batch.drafter.model_id,
        start_ns=start_ns,
        end_ns=time.time_ns(),
        parts=tuple(
            DraftPart(
                trace=waiting.task.trace,
                session_id=waiting.task.fence.session_id,
                round_id=waiting.task.fence.round_id,
                asked=waiting.max_tokens,
                drafted=drafted,
            )
            for waiting, drafted in zip(batch.waiting, lengths, strict=True)
        ),
        error=repr(error) if error else "",
    )


# The service ----------------------------------------------------------------------------------------------------------


SERVICE_NAME = pb.DESCRIPTOR.services_by_name["DraftService"].full_name


class DraftService(WorkerService, DraftServiceServicer):
    """Serves one DraftWorker. It has failed when a drafter cannot be relied on any more.

    Args:
        worker: the sessions; touched by the event loop's thread only.
        description: the answer to Describe.
        threads: by drafter, those that made them; new ones for drafters that do not mind.
        beside: what drafters need to have run on the event loop.
        observe: told of every run.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        worker: DraftWorker,
        description: pb.DraftDescription,
        *,
        threads: Mapping[str, ComputeThread] | None = None,
        beside: Sequence[Runner] = (),
        observe: Callable[[DraftRun], None] | None = None,
        clock: Callable[[], float] = time.monotonic,
        run_limit_s: float = RUN_LIMIT_S,
    ) -> None:
        streams, self._features = DraftStreams(), FeatureStreams(worker.intake)
        threads = threads or {}

        def deliver(answers: Iterable[Answer]) -> None:
            streams.deliver(answers)
            self._features.wake()  # a run has used features up

        lanes = [
            LaneRunner(
                worker,
                name,
                threads.get(name) or ComputeThread(f"drafter-{name}"),
                deliver=deliver,
                observe=observe,
                clock=clock,
                run_limit_s=run_limit_s,
            )
            for name in worker.drafters
        ]
        super().__init__("draft worker", worker, description, streams, [*lanes, *beside], log=log, clock=clock)
        self._worker, self._lanes = worker, lanes

    # Names and signatures of the RPCs are the stubs'.
    async def Open(self, request: common.SessionOpen, context: Context) -> common.OpenResponse:  # noqa: N802
        async with told(context):
            opening = wire.from_open(request)
            self._require_staying()
            self._worker.open(opening, self._clock())
        self._changed()
        model_id = self._worker.model_id(opening.drafter)
        return common.OpenResponse(incarnation=self._worker.incarnation, model_id=model_id)

    async def Release(self, request: common.ReleaseRequest, context: Context) -> common.ReleaseResponse:  # noqa: N802
        released = self._worker.release(
            request.session_id, request.lease_epoch, append_from=request.append_from, appended=request.appended
        )
        self._changed()
        return common.ReleaseResponse(released=released)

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
        """See WorkerService."""
        self._features.close()
        await super().stop()

    async def _feed(self, chunks: AsyncIterator[pb.FeatureChunk], stream: FeatureStream) -> None:
        async for message in chunks:
            if message is None:  # see ``runtime.calls``
                continue
            try:
                stream.received(len(message.data))
            except InvalidRequest as error:
                self._complain("a verifier sent features that nobody has room for: %s", error)
                continue
            try:
                self._worker.feed(stream.name, from_chunk(message))
            except Exception as error:  # noqa: BLE001  # drafts can do without them
                self._complain("a verifier sent broken features: %r", error)
                self._worker.intake.left_out(stream.name, len(message.data))
            stream.wake()
            self._wake()

    def _take(self, message: pb.DraftBatch, stream: RouterStream) -> None:
        now = self._clock()
        answers = [self._submit(stream.router_id, task, now) for task in message.tasks]
        results = [answer for answer in answers if answer is not None]
        if results:
            stream.send(pb.DraftBatchResult(results=results))
        self._features.wake()  # features that were forgotten may be wanted again

    def _submit(self, router_id: str, message: pb.DraftTask, now: float) -> pb.DraftResult | None:
        try:
            answer = self._worker.submit(router_id, wire.from_draft_task(message), now)
        except Exception as error:  # noqa: BLE001  # it gets no drafts, at no cost to the questions beside it
            self._complain("router %s sent a broken question: %r", router_id, error)
            return pb.DraftResult(fence=message.fence, proposal=pb.DraftProposal())
        return wire.to_draft_result(answer) if answer is not None else None

    def _wake(self) -> None:
        for lane in self._lanes:
            lane.wake()

    def _changed(self) -> None:
        self._wake()  # drafters are told of sessions

    def _gone(self, router_id: str, dropped: int) -> None:
        self._changed()


def add_to(service: DraftService) -> Callable[[grpc.aio.Server], None]:
    """What WorkerServer's ``add`` wants."""
    return lambda server: add_DraftServiceServicer_to_server(service, server)  # type: ignore[no-untyped-call]
