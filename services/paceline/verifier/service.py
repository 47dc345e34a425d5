"""VerifierService over grpc.aio: translate, call the verifier, translate."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc

from paceline.cache.tiers import Tiers
from paceline.engine import isolation
from paceline.engine.interface import Engine, StepPlan, StepResult
from paceline.nouns import wire
from paceline.nouns.errors import InvalidRequest, Overloaded
from paceline.nouns.facts import StepRun
from paceline.nouns.messages import Resync, ResyncReason, SessionOpen, StepReport, VerifyResult
from paceline.nouns.workers import CacheTier
from paceline.runtime.calls import Context, told
from paceline.runtime.complaints import Complaints
from paceline.runtime.compute import ComputeThread
from paceline.runtime.server import MAX_MESSAGE_BYTES
from paceline.runtime.trust import OPEN, Connect
from paceline.runtime.worker import HOUSEKEEPING_S, RouterStream, Streams, WorkerService
from paceline.v1 import common_pb2 as common
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceServicer, add_VerifierServiceServicer_to_server
from paceline.verifier.feeder import Feeder
from paceline.verifier.feeds import Rows
from paceline.verifier.grammars import Compiler, GrammarDesk
from paceline.verifier.prefixes import Prefixes
from paceline.verifier.verifier import IDLE_S, Served, Verifier, wants_prompt_logprobs

log = logging.getLogger(__name__)


# Answers --------------------------------------------------------------------------------------------------------------


RETRY_STUCK_S = 1.0
HEARTBEAT_S = 1.0
MESSAGE_BYTES = MAX_MESSAGE_BYTES // 4
MAX_RESULT_BYTES = MAX_MESSAGE_BYTES - 1024  # what else is in a message is small


def require_sendable(opening: SessionOpen) -> None:
    """Raises InvalidRequest if the log probabilities of its prompt would not fit into one message."""
    likeliest = opening.sampling.prompt_logprobs
    most = MAX_RESULT_BYTES // (16 + 9 * (likeliest or 0))  # bytes of a position, at most
    if wants_prompt_logprobs(opening) and opening.prompt_len > most:
        expected = f"a prompt of at most {most} tokens to report {likeliest} for each"
        raise InvalidRequest("prompt_logprobs", expected=expected, got=f"{opening.prompt_len} tokens")


class VerdictStream(RouterStream):
    """The answers' way back to one router. One that doesn't read them loses its stream, and its sessions with it."""

    def _overflow(self, message: Any) -> None:
        text = f"router {self.router_id} leaves {self._max_unsent} messages unread"
        self.failure = Overloaded(text, retry_after_s=RETRY_STUCK_S)
        while not self._unsent.empty():
            self._unsent.get_nowait()
        self.close()


class VerdictStreams(Streams):
    """All open streams."""

    def __init__(self) -> None:
        super().__init__(VerdictStream, pb.VerifyBatchResult(leaving=True))
        self._complain = Complaints(log)
        self._cache: tuple[CacheTier, ...] = ()

    def add(self) -> RouterStream:
        """See Streams."""
        stream = super().add()
        if self._cache:
            stream.send(wire.to_cache(self._cache))
        return stream

    def tell_cache(self, tiers: tuple[CacheTier, ...]) -> None:
        """Tell every router, and those to come, where computed prefixes are kept, if that has changed."""
        if tiers != self._cache:
            self._cache = tiers
            for stream in self._open:
                stream.send(wire.to_cache(tiers))

    def message(self, result: VerifyResult) -> pb.VerifyResult:
        """An answer as it is sent. One that can't be said, or not in one message, is a failure of its session."""
        try:
            message = wire.to_verify_result(result)
            if message.ByteSize() > MAX_RESULT_BYTES:
                raise ValueError(f"an answer of {message.ByteSize()} bytes, more than {MAX_RESULT_BYTES}")
        except Exception as error:  # noqa: BLE001  # the others' answers are to go out
            result = VerifyResult(result.fence, Resync(ResyncReason.FAILED, cause=error))
            message = wire.to_verify_result(result)
        cause = result.outcome.cause if isinstance(result.outcome, Resync) else None
        if cause is not None:
            self._complain("session %s failed by itself: %r", result.fence.session_id, cause, cause=cause)
        return message

    def deliver(self, results: Mapping[str, Sequence[VerifyResult]], step: StepReport) -> None:
        """Send a step's answers, those of one router as one message; those of routers that are gone are dropped.

        Log probabilities can make them larger than a message may be: then there are more, of which the first tells of
        the step.
        """
        for router_id, answers in results.items():
            stream = self.latest(router_id)
            if stream is None:
                continue
            message = pb.VerifyBatchResult(step=wire.to_step(step))
            size = 0
            for each in answers:
                result = self.message(each)
                size += result.ByteSize()
                if size > MESSAGE_BYTES and message.results:
                    stream.send(message)
                    message, size = pb.VerifyBatchResult(), result.ByteSize()
                message.results.append(result)
            stream.send(message)


class Heartbeats:
    """Tells every router, now and then, which rounds are here: see ``rounds``."""

    def __init__(self, streams: Streams, verifier: Verifier, *, every_s: float = HEARTBEAT_S) -> None:
        self._streams, self._verifier, self._every_s = streams, verifier, every_s

    async def run(self) -> None:
        """Beat until cancelled."""
        while True:
            await asyncio.sleep(self._every_s)
            self.beat()

    def beat(self) -> None:
        """Send a heartbeat on every stream, used or not: routers place no sessions on a silent verifier."""
        kv_held = self._verifier.kv_held
        for stream in self._streams:
            held = self._verifier.rounds_of(stream.router_id)
            stream.send(pb.VerifyBatchResult(heartbeat=pb.Heartbeat(session_ids=held, kv_held=kv_held)))

    def close(self) -> None:
        """Nothing is held."""


class CacheStates:
    """Tells routers where computed prefixes are kept, and what is wrong with these places."""

    def __init__(self, streams: VerdictStreams, tiers: Tiers, *, every_s: float = HEARTBEAT_S) -> None:
        self._streams, self._tiers, self._every_s = streams, tiers, every_s

    async def run(self) -> None:
        """Look now and then, until cancelled."""
        while True:
            self._streams.tell_cache(self._tiers.states())
            await asyncio.sleep(self._every_s)

    def close(self) -> None:
        """Nothing is held."""


# Steps ----------------------------------------------------------------------------------------------------------------
# While the engine runs a step in its own thread, rounds for the next one gather.


MAX_FAILURES = 3  # steps in a row in which the engine failed, and not a session
STEP_LIMIT_S = 120.0

Deliver = Callable[[Mapping[str, Sequence[VerifyResult]], StepReport], None]


class EngineFailed(Exception):
    """The engine cannot be relied on any more; the process should be replaced."""


@dataclass(frozen=True, slots=True)
class _Launched:
    """A step under way, and the context features that are awaited of it."""

    plan: StepPlan
    rows: Sequence[Rows]
    start_ns: int
    started: float
    outcome: asyncio.Future[tuple[StepResult, list[bytes] | None]]


def _nothing() -> None:
    """There is nothing to deliver."""


class StepLoop:
    """Plan, run, complete, deliver; then wait for the next wake-up.

    Args:
        thread: the engine's own; ``close`` closes it.
        deliver: takes a step's answers by router.
        feeder: carries context features.
        prefixes: keeps what steps compute beyond the engine.
        observe: told of every step.
        clock: monotonic seconds.
        step_limit_s: a step that takes longer is stuck.
    """

    def __init__(
        self,
        verifier: Verifier,
        engine: Engine,
        thread: ComputeThread,
        *,
        deliver: Deliver,
        feeder: Feeder,
        prefixes: Prefixes | None,
        observe: Callable[[StepRun], None] | None,
        clock: Callable[[], float],
        step_limit_s: float = STEP_LIMIT_S,
    ) -> None:
        self._verifier, self._engine, self._thread = verifier, engine, thread
        self._deliver, self._feeder, self._observe, self._clock = deliver, feeder, observe, clock
        self._prefixes, self._step_limit_s = prefixes, step_limit_s
        self._work = asyncio.Event()
        self._failures = 0

    def wake(self) -> None:
        """A round was taken."""
        self._work.set()

    def close(self) -> None:
        """Give the thread back; a step under way ends by itself."""
        self._thread.close()

    async def run(self) -> None:
        """Work until cancelled. Raises EngineFailed after MAX_FAILURES failed steps in a row, or one that is stuck.

        A step is launched as soon as the one before it is finished; the answers of that one are delivered meanwhile.
        But one of prompts alone waits a moment for those who were just answered.
        A session that breaks a step fails alone (see ``isolation.step``), which says nothing of the engine.
        """
        deliver: Callable[[], None] = _nothing
        while True:
            if deliver is not _nothing and (wait_s := self._verifier.return_s(self._clock())):
                deliver()
                deliver = _nothing
                await self._returned(wait_s)
            plan = self._verifier.plan(self._clock())
            launched = None if plan is None else self._launch(plan)
            deliver()
            if launched is not None:
                deliver = await self._finish(launched)
            elif deliver is not _nothing:
                deliver = _nothing  # whoever was answered may have asked again: the loop looks once more
            else:
                self._work.clear()
                with suppress(TimeoutError):  # who waits for KV space is let in once somebody has been idle for long
                    async with asyncio.timeout(IDLE_S if self._verifier.waiting else None):
                        await self._work.wait()

    async def _returned(self, wait_s: float) -> None:
        """Wait until the next step has answers in it, but not for long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while self._verifier.return_s(self._clock()):
                    self._work.clear()
                    await self._work.wait()

    def _launch(self, plan: StepPlan) -> _Launched:
        rows = self._verifier.feeds.of_step(plan)
        start_ns, started = time.time_ns(), self._clock()
        work = partial(self._run, plan, self._feeder.locate(rows) if rows else None)
        return _Launched(plan, rows, start_ns, started, self._thread.start(work, limit_s=self._step_limit_s))

    async def _finish(self, step: _Launched) -> Callable[[], None]:
        """Wait for a step and take its result; returns what delivers it."""
        plan = step.plan
        try:
            result, features = await step.outcome
        except Exception as error:
            log.exception("step %d failed; its %d sessions have to be re-opened", plan.step_id, len(plan.slices))
            self._failures += 1
            # A stuck engine may still write to its KV state, but then nobody plans another step.
            served, duration_s = self._verifier.fail(plan, self._clock()), self._clock() - step.started
            if isinstance(error, TimeoutError):
                self._tell(plan, served, step.start_ns, duration_s, repr(error))
                raise EngineFailed(f"step {plan.step_id}: {error}") from error
            if self._failures >= MAX_FAILURES:
                self._tell(plan, served, step.start_ns, duration_s, repr(error))
                raise EngineFailed(f"{self._failures} steps in a row failed, the last one with {error!r}") from error
            return partial(self._tell, plan, served, step.start_ns, duration_s, repr(error))
        self._failures = 0
        served = self._verifier.complete(plan, result, self._clock())
        if self._prefixes is not None:
            self._prefixes.computed(plan)
        if features is not None:
            for each, data in zip(step.rows, features, strict=True):
                self._verifier.feeds.computed(each, data)
        if self._verifier.feeds.addresses:
            self._feeder.wake()
        return partial(self._tell, plan, served, step.start_ns, result.duration_s)

    def _run(self, plan: StepPlan, read: Callable[[], list[bytes]] | None) -> tuple[StepResult, list[bytes] | None]:
        result = isolation.step(self._engine, plan)
        if read is None:
            return result, None
        try:
            return result, read()
        except Exception:  # drafts can do without, or they are gathered later; tokens are there
            log.exception("step %d: its context features could not be read", plan.step_id)
            return result, None

    def _tell(
        self, plan: StepPlan, served: Sequence[Served], start_ns: int, duration_s: float, error: str = ""
    ) -> None:
        report = self._verifier.report(plan, duration_s)
        by_router: dict[str, list[VerifyResult]] = {}
        for each in served:
            if each.result is not None:
                by_router.setdefault(each.router_id, []).append(each.result)
        self._deliver(by_router, report)
        if self._observe is None:
            return
        self._observe(
            StepRun(
                step=report,
                model_id=self._verifier.info.model_id,
                start_ns=start_ns,
                end_ns=time.time_ns(),
                parts=tuple(each.part for each in served),
                error=error,
            )
        )


# The service ----------------------------------------------------------------------------------------------------------


SERVICE_NAME = pb.DESCRIPTOR.services_by_name["VerifierService"].full_name
FILE_CHUNK_BYTES = 256 * 1024


class VerifierService(WorkerService, VerifierServiceServicer):
    """Serves one Verifier. It has failed when the engine or our own code cannot be relied on any more.

    Args:
        verifier: touched by the event loop's thread only.
        engine: its ``step`` runs in ``thread``.
        description: the answer to Describe.
        files: the tokenizer's, name -> content.
        thread: the one that loaded the engine; a new one for engines that do not mind.
        compiler: of grammars; without one they are refused.
        connect: how draft workers that need context features are reached.
        tiers: where computed prefixes are kept beyond the engine.
        observe: told of every step.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        verifier: Verifier,
        engine: Engine,
        description: pb.VerifierDescription,
        files: Mapping[str, bytes],
        *,
        thread: ComputeThread | None = None,
        compiler: Compiler | None = None,
        connect: Connect = OPEN.channel,
        tiers: Tiers | None = None,
        observe: Callable[[StepRun], None] | None = None,
        clock: Callable[[], float] = time.monotonic,
        step_limit_s: float = STEP_LIMIT_S,
        housekeeping_s: float = HOUSEKEEPING_S,
    ) -> None:
        streams, thread = VerdictStreams(), thread or ComputeThread("engine")
        feeder = Feeder(verifier.feeds, engine, thread, connect=connect)
        prefixes = None if tiers is None else Prefixes(verifier, engine.blocks, thread, tiers, wake=self._wake)
        steps = StepLoop(
            verifier,
            engine,
            thread,
            deliver=streams.deliver,
            feeder=feeder,
            prefixes=prefixes,
            observe=observe,
            clock=clock,
            step_limit_s=step_limit_s,
        )
        super().__init__(
            "the target",
            verifier,
            description,
            streams,
            [
                *(steps, feeder, Heartbeats(streams, verifier)),
                *((prefixes, CacheStates(streams, tiers)) if prefixes and tiers else ()),
            ],
            log=log,
            clock=clock,
            housekeeping_s=housekeeping_s,
        )
        self._verifier, self._files, self._results = verifier, files, streams
        self._steps, self._feeder, self._prefixes, self._tiers = steps, feeder, prefixes, tiers
        self._grammars = GrammarDesk(compiler)

    async def stop(self) -> None:
        """See WorkerService."""
        await super().stop()
        self._grammars.close()
        if self._tiers is not None:
            await self._tiers.close()

    def _leave(self) -> None:
        """Once the sessions' blocks are where other verifiers find them."""
        if self._prefixes is None:
            super()._leave()
            return
        handing = asyncio.create_task(self._prefixes.hand_over())
        handing.add_done_callback(lambda _: self._results.leave())
        self._tasks.append(handing)

    # Names and signatures of the RPCs are the stubs'.
    async def Open(self, request: common.SessionOpen, context: Context) -> common.OpenResponse:  # noqa: N802
        async with told(context):
            opening = wire.from_open(request)
            require_sendable(opening)
            grammar = await self._grammars.state(opening)
            self._require_staying()
            if self._verifier.open(opening, self._clock(), grammar) and self._prefixes is not None:
                self._prefixes.opened(opening)
        return common.OpenResponse(incarnation=self._verifier.incarnation, model_id=self._verifier.info.model_id)

    async def FetchTokenizer(  # noqa: N802
        self, request: pb.FetchTokenizerRequest, context: Context
    ) -> AsyncIterator[common.FileChunk]:
        for name, data in self._files.items():
            for start in range(0, max(1, len(data)), FILE_CHUNK_BYTES):
                end = start + FILE_CHUNK_BYTES
                yield common.FileChunk(name=name, data=data[start:end], last=end >= len(data))

    async def DescribeCache(  # noqa: N802
        self, request: pb.DescribeCacheRequest, context: Context
    ) -> pb.CacheDescription:
        if self._tiers is None:
            return pb.CacheDescription()
        tiers, tenants = self._tiers.counters().items(), self._tiers.tenants().items()
        return pb.CacheDescription(
            tiers=[pb.CacheTierCounters(name=name, counters=counters) for name, counters in tiers],
            tenants=[pb.TenantUsage(tenant=name, bytes=usage.bytes, hits=usage.hits) for name, usage in tenants],
        )

    def _take(self, message: pb.VerifyBatch, stream: RouterStream) -> None:
        answers = pb.VerifyBatchResult()
        for task in message.tasks:  # all of them before the loop runs again: they share a step
            answer = self._submit(stream.router_id, task)
            if answer is not None:
                answers.results.append(answer)
        if answers.results:
            stream.send(answers)

    def _submit(self, router_id: str, message: pb.VerifyTask) -> pb.VerifyResult | None:
        try:
            task = wire.from_verify_task(message)
        except Exception as error:  # noqa: BLE001  # told to whoever sent it, at no cost to the rounds beside it
            self._complain("router %s sent a broken round: %r", router_id, error)
            broken = Resync(ResyncReason.UNKNOWN_SESSION)
            return pb.VerifyResult(fence=message.fence, resync=wire.to_resync(broken))
        result = self._verifier.submit(router_id, task, self._clock())
        return self._results.message(result) if result is not None else None

    def _wake(self) -> None:
        self._steps.wake()
        if self._verifier.feeds.addresses:
            self._feeder.wake()

    def _changed(self) -> None:
        pass  # the engine is told of sessions by the verifier, between steps

    def _gone(self, router_id: str, dropped: int) -> None:
        log.info("router %s is gone; %d sessions released", router_id, dropped)


def add_to(service: VerifierService) -> Callable[[grpc.aio.Server], None]:
    """What WorkerServer's ``add`` wants."""
    return lambda server: add_VerifierServiceServicer_to_server(service, server)  # type: ignore[no-untyped-call]
