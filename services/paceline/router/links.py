"""The connection to one worker process: one long-lived ``Rounds`` stream, made anew whenever it is lost.

    ┌▶ pause ──▶ connect, Describe, (a target's tokenizer) ──▶ up: Rounds stream ──▶ lost ─┐
    └──────────────────────────────────────────────────────────────────────────────────────┘

Everything put into the outbox in one turn of the event loop leaves as one message. Each connection has a router id
of its own, so that a worker that cleans up after the old stream does not touch sessions of the new one.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Generic, Protocol, TypeVar

import grpc
from paceline_client._wording import plain

from paceline.nouns import wire
from paceline.nouns.errors import InvalidRequest, Overloaded, PacelineError, Unavailable
from paceline.nouns.messages import (
    EMPTY_PROPOSAL,
    DraftResult,
    DraftTask,
    Fence,
    Resync,
    ResyncReason,
    SessionOpen,
    StepReport,
    VerifyResult,
    VerifyTask,
)
from paceline.nouns.workers import CacheTier, DraftInfo, Side, VerifierInfo
from paceline.rounds.counters import LinkCounters
from paceline.rounds.rounds import Release
from paceline.runtime.calls import readable
from paceline.runtime.complaints import Complaints
from paceline.runtime.server import MAX_MESSAGE_BYTES
from paceline.runtime.status import RETRY_AFTER_KEY, error_from
from paceline.runtime.trust import Connect
from paceline.text.codec import TextCodec, codec_fingerprint
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import draft_pb2_grpc as draft_grpc
from paceline.v1 import verifier_pb2 as verifier
from paceline.v1 import verifier_pb2_grpc as verifier_grpc

log = logging.getLogger(__name__)

FIRST_PAUSE_S = 0.05
UNMET_SHARE = 0.05  # of the time a worker that may be loading its model has been waited for: the pause until it is met
STEADY_S = 5.0  # a connection that lasted this long was a good one: the next pause starts small again
DESCRIBE_TIMEOUT_S = 5.0
WRITE_TIMEOUT_S = 10.0
RELEASE_TIMEOUT_S = 5.0
MAX_OUTBOX = 8192  # tasks; more means that the worker stopped reading
MESSAGE_BYTES = MAX_MESSAGE_BYTES // 4


# InvalidStateError: grpc.aio's answer to a write after the call has ended, before the reader has heard of it.
_LOST = (asyncio.InvalidStateError, grpc.aio.BaseError, OSError, TimeoutError)

Info = VerifierInfo | DraftInfo
Task = DraftTask | VerifyTask
TaskT = TypeVar("TaskT", bound=Task)
TaskT_contra = TypeVar("TaskT_contra", bound=Task, contravariant=True)


class WorkerDialect(Protocol[TaskT_contra]):
    """How one kind of worker is spoken to."""

    @property
    def side(self) -> Side: ...

    def stub(self, channel: grpc.aio.Channel) -> Any: ...

    async def meet(self, stub: Any, timeout_s: float) -> Info:
        """Describe, and whatever else must be known before the worker is of use. Raises PacelineError."""
        ...

    def encode(self, router_id: str, tasks: Sequence[TaskT_contra]) -> Any: ...

    def receive(self, address: str, message: Any, start: float) -> int:
        """Handle a message of results; how many sessions were in it."""
        ...


class Listener(Protocol):
    """Who is told what becomes of links."""

    def up(self, side: Side, address: str, info: Info, router_id: str) -> None: ...

    def leaving(self, side: Side, address: str) -> None:
        """The worker has said that it is leaving. The link stays up as long as it does."""
        ...

    def down(self, side: Side, address: str) -> None: ...

    def spent(self, tasks: Sequence[Task], start: float) -> None:
        """Time went into sending these, since ``start`` by ``perf``."""
        ...


class Link(Generic[TaskT]):
    """Keeps one worker connected from ``start`` to ``close``.

    Args:
        connect: makes its channels.
        retry_max_s: longest pause between attempts.
        rng: spreads the attempts of many routers.
        perf: clock of the router's own time, seconds.
    """

    def __init__(
        self,
        address: str,
        dialect: WorkerDialect[TaskT],
        listener: Listener,
        *,
        connect: Connect,
        router_id: str,
        retry_max_s: float,
        rng: random.Random,
        perf: Callable[[], float],
    ) -> None:
        self.address = address
        self.counters = LinkCounters()
        self.last_error = "not reached yet"
        self._dialect = dialect
        self._listener = listener
        self._connect = connect
        self._base_id = router_id
        self._retry_max_s = retry_max_s
        self._rng = rng
        self._perf = perf
        self._router_id = router_id
        self._stub: Any = None
        self._outbox: list[TaskT] = []
        self._wake = asyncio.Event()
        self._lost = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._tell = Complaints(log, level=logging.INFO)

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._keep_connected())

    def cancel(self) -> None:
        """From here on it doesn't come up again."""
        if self._task is not None and not self._task.cancelling():
            self._task.cancel()

    async def close(self) -> None:
        self.cancel()
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    def put(self, tasks: Sequence[TaskT]) -> None:
        """Send tasks with the next message. Dropped while the link is down: their sessions are moved anyway."""
        if self._stub is None:
            return
        if len(self._outbox) + len(tasks) > MAX_OUTBOX:
            self.reset()
            return
        self._outbox.extend(tasks)
        self._wake.set()

    def reset(self) -> None:
        """Give the present connection up and make a new one."""
        self._lost.set()

    async def open(self, opening: SessionOpen, timeout_s: float) -> str:
        """Open a session; returns the worker's incarnation. Raises PacelineError, in words fit for the client."""
        try:
            request = wire.to_open(opening)
        except (TypeError, ValueError) as error:  # text that is none, numbers out of range
            expected = "prompt and options that can be sent to a worker"
            raise InvalidRequest("request", expected=expected, got=str(error)) from error
        response = await self._call("Open", request, timeout_s)
        if not response.incarnation:
            raise Unavailable(f"a {self._dialect.side.value} worker did not say what it is")
        return str(response.incarnation)

    async def release(self, call: Release) -> None:
        """Release a session. Raises PacelineError."""
        request = common.ReleaseRequest(
            session_id=call.session_id,
            lease_epoch=call.lease_epoch,
            appended=call.appended,
            append_from=call.append_from,
        )
        await self._call("Release", request, RELEASE_TIMEOUT_S)

    async def _call(self, method: str, request: Any, timeout_s: float) -> Any:
        if self._stub is None:
            raise Unavailable(f"a {self._dialect.side.value} worker is away")
        try:
            return await getattr(self._stub, method)(request, timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            meant = error_of(error)
            if isinstance(meant, Unavailable):  # gRPC's own words say where workers are
                log.debug("%s of %s: %s", method, self.address, meant)
                meant = Unavailable(f"a {self._dialect.side.value} worker did not answer")
            raise meant from error

    async def _keep_connected(self) -> None:
        pause = FIRST_PAUSE_S
        loop = asyncio.get_running_loop()
        first = loop.time()
        while True:
            began, kind = loop.time(), "lost"
            try:
                async with self._connect(self.address) as channel:
                    await self._serve(channel)
            except grpc.aio.AioRpcError as error:
                kind, self.last_error = error.code().name, plain(error.details() or "no details")
            except Exception as error:  # noqa: BLE001  # a link that nobody keeps up would stay down for good
                kind, self.last_error = type(error).__name__, str(error) or repr(error)
                if not isinstance(error, (PacelineError, *_LOST)):
                    self._tell("%s worker %s: a bug", self._dialect.side.value, self.address, cause=error)
            # By kind, for details are worded anew each time.
            self._tell(f"%s worker %s: {kind}: %s", self._dialect.side.value, self.address, self.last_error)
            if not self.counters.connects:
                pause = min(self._retry_max_s, FIRST_PAUSE_S + UNMET_SHARE * (loop.time() - first))
            else:
                pause = FIRST_PAUSE_S if loop.time() - began >= STEADY_S else min(self._retry_max_s, pause * 2)
            await asyncio.sleep(pause * (0.5 + self._rng.random() / 2))

    async def _serve(self, channel: grpc.aio.Channel) -> None:
        """Connect and serve until the connection is lost. Raises whatever lost it."""
        stub = self._dialect.stub(readable(channel))
        info = await self._dialect.meet(stub, DESCRIBE_TIMEOUT_S)
        self.counters.connects += 1
        self._router_id = f"{self._base_id}.{self.counters.connects}"
        self._lost.clear()
        call = stub.Rounds()
        self._stub = stub
        self._tell("%s worker %s is up, incarnation %s", self._dialect.side.value, self.address, info.incarnation)
        self._listener.up(self._dialect.side, self.address, info, self._router_id)
        spawn = asyncio.get_running_loop().create_task
        tasks = [spawn(self._write(call)), spawn(self._read(call)), spawn(self._lost.wait())]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            self.last_error = "given up"
            for task in done:
                if not task.cancelled():  # grpc cancels a reader when the writer gave the call up
                    task.result()
        finally:
            self._stub = None
            self._outbox.clear()
            self.counters.losses += 1
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            call.cancel()
            self._listener.down(self._dialect.side, self.address)

    async def _write(self, call: Any) -> None:
        if self._dialect.side is Side.VERIFIER:
            # Older verifiers send heartbeats only once a batch has identified the router, so start with an empty one.
            async with asyncio.timeout(WRITE_TIMEOUT_S):
                await call.write(self._dialect.encode(self._router_id, ()))
        while True:
            await self._wake.wait()
            self._wake.clear()
            tasks, self._outbox = self._outbox, []
            start = self._perf()
            messages = list(self._messages(tasks))
            self._listener.spent(tasks, start)
            for message in messages:
                async with asyncio.timeout(WRITE_TIMEOUT_S):
                    await call.write(message)

    def _messages(self, tasks: Sequence[TaskT]) -> Iterator[Any]:
        """One message, or several where it would be too long."""
        if not tasks:
            return
        message = self._dialect.encode(self._router_id, tasks)
        size = message.ByteSize()
        if size > MESSAGE_BYTES and len(tasks) > 1:
            half = len(tasks) // 2
            yield from self._messages(tasks[:half])
            yield from self._messages(tasks[half:])
            return
        self.counters.messages_sent += 1
        self.counters.sessions_sent += len(tasks)
        self.counters.bytes_sent += size
        yield message

    async def _read(self, call: Any) -> None:
        while True:
            message = await call.read()
            if message is grpc.aio.EOF:
                raise Unavailable("the worker ended the stream")
            start = self._perf()
            if message.leaving:
                self._listener.leaving(self._dialect.side, self.address)
            sessions = self._dialect.receive(self.address, message, start)
            self.counters.messages_received += sessions > 0  # heartbeats are none
            self.counters.bytes_received += message.ByteSize()
            self.counters.sessions_received += sessions


def error_of(error: grpc.aio.AioRpcError) -> PacelineError:
    """What a worker meant by an RPC's status."""
    meant = error_from(error.code(), error.details() or "")
    if isinstance(meant, Overloaded):
        for key, value in error.trailing_metadata() or ():
            if key == RETRY_AFTER_KEY and str(value).isdigit():
                meant.retry_after_s = int(value) / 1000
    return meant


# The two kinds of workers ---------------------------------------------------------------------------------------------


T = TypeVar("T")

MAX_TOKENIZER_BYTES = 64 * 1024 * 1024
MAX_CODECS = 64

OnDrafts = Callable[[str, Sequence[DraftResult], float], None]
OnVerdicts = Callable[[str, Sequence[VerifyResult], StepReport, float], None]
OnHeartbeat = Callable[[str, Collection[str], int], None]
OnCache = Callable[[str, tuple[CacheTier, ...]], None]


class Codecs:
    """What the targets seen write text with, by fingerprint; at most MAX_CODECS, the oldest make room."""

    def __init__(self) -> None:
        self._held: dict[str, TextCodec] = {}

    def get(self, fingerprint: str) -> TextCodec | None:
        return self._held.get(fingerprint)

    async def fetch(self, stub: Any, info: VerifierInfo, timeout_s: float) -> None:
        """Get a target's tokenizer unless it is known. A target that offers none (no fingerprint) is fine.

        Raises:
            InvalidRequest: it is not the tokenizer the target described, or too large.
        """
        wanted = info.codec_fingerprint
        if not wanted or wanted in self._held:
            return
        files: dict[str, bytearray] = {}
        size = 0
        async for chunk in stub.FetchTokenizer(verifier.FetchTokenizerRequest(), timeout=timeout_s):
            size += len(chunk.data)
            if size > MAX_TOKENIZER_BYTES:
                raise InvalidRequest("tokenizer", expected=f"at most {MAX_TOKENIZER_BYTES} bytes", got=size)
            files.setdefault(chunk.name, bytearray()).extend(chunk.data)
        whole = {name: bytes(data) for name, data in files.items()}
        if codec_fingerprint(whole) != wanted:
            raise InvalidRequest("tokenizer", expected=f"fingerprint {wanted}", got=codec_fingerprint(whole))
        while len(self._held) >= MAX_CODECS:
            del self._held[next(iter(self._held))]
        self._held[wanted] = TextCodec(whole)


class DraftDialect:
    """Draft workers."""

    side = Side.DRAFT

    def __init__(self, on_drafts: OnDrafts) -> None:
        self._on_drafts, self._complain = on_drafts, Complaints(log)

    def stub(self, channel: grpc.aio.Channel) -> Any:
        return draft_grpc.DraftServiceStub(channel)  # type: ignore[no-untyped-call]

    async def meet(self, stub: Any, timeout_s: float) -> Info:
        """See WorkerDialect."""
        try:
            return wire.from_draft_description(await stub.Describe(common.DescribeRequest(), timeout=timeout_s))
        except grpc.aio.AioRpcError as error:
            raise error_of(error) from error

    def encode(self, router_id: str, tasks: Sequence[DraftTask]) -> Any:
        return wire.to_draft_batch(router_id, tasks)

    def receive(self, address: str, message: Any, start: float) -> int:
        """See WorkerDialect."""
        results = from_draft_results(message, self._complain)
        self._on_drafts(address, results, start)
        return len(results)


class VerifierDialect:
    """Target verifiers."""

    side = Side.VERIFIER

    def __init__(self, on_verdicts: OnVerdicts, on_heartbeat: OnHeartbeat, on_cache: OnCache, codecs: Codecs) -> None:
        self._on_verdicts, self._on_heartbeat, self._on_cache = on_verdicts, on_heartbeat, on_cache
        self._codecs = codecs
        self._complain = Complaints(log)

    def stub(self, channel: grpc.aio.Channel) -> Any:
        return verifier_grpc.VerifierServiceStub(channel)  # type: ignore[no-untyped-call]

    async def meet(self, stub: Any, timeout_s: float) -> Info:
        """See WorkerDialect. Raises also InvalidRequest for a tokenizer that is not as described."""
        try:
            description = await stub.Describe(common.DescribeRequest(), timeout=timeout_s)
            info = wire.from_verifier_description(description)
            await self._codecs.fetch(stub, info, timeout_s)
        except grpc.aio.AioRpcError as error:
            raise error_of(error) from error
        return info

    def encode(self, router_id: str, tasks: Sequence[VerifyTask]) -> Any:
        return wire.to_verify_batch(router_id, tasks)

    def receive(self, address: str, message: Any, start: float) -> int:
        """See WorkerDialect."""
        if message.HasField("heartbeat"):
            self._on_heartbeat(address, message.heartbeat.session_ids, message.heartbeat.kv_held)
            return 0
        if message.cache:
            self._on_cache(address, wire.from_cache(message))
            return 0
        results, step = from_verify_results(message, self._complain)
        self._on_verdicts(address, results, step, start)
        return len(results)


def from_draft_results(message: draft.DraftBatchResult, complain: Complaints) -> list[DraftResult]:
    """The results of a message. A broken one counts as no drafts, or not at all if nobody can tell whose it is."""
    instead = partial(DraftResult, outcome=EMPTY_PROPOSAL)
    return list(_sound(message.results, wire.from_draft_result, instead, complain))


def from_verify_results(
    message: verifier.VerifyBatchResult, complain: Complaints
) -> tuple[list[VerifyResult], StepReport]:
    """The results of a message. With a broken one its session is opened again, if anybody can tell whose it is."""
    instead = partial(VerifyResult, outcome=Resync(ResyncReason.UNKNOWN_SESSION))
    return list(_sound(message.results, wire.from_verify_result, instead, complain)), wire.from_step(message.step)


def _sound(
    results: Iterable[Any], read: Callable[[Any], T], instead: Callable[[Fence], T], complain: Complaints
) -> Iterator[T]:
    for result in results:
        try:
            yield read(result)
        except Exception as error:  # noqa: BLE001  # it is one of many, and costs the others nothing
            complain("a worker sent a broken %s: %r", type(result).__name__, error)
            with suppress(InvalidRequest):
                yield instead(wire.from_fence(result.fence))
