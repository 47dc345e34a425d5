"""A router's connection to one worker: a long-lived ``Rounds`` stream that reconnects with backoff.

Tasks queued in one event-loop iteration are sent as one message. Each connection has its own router id, so a worker
that cleans up after the old stream does not touch the sessions of the new one.
"""

import asyncio
import logging
import random
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import grpc
from cachetools import FIFOCache
from paceline_client.transport import describe_grpc_error

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc.calls import readable
from paceline.common.runtime.rpc.server import MAX_MESSAGE_BYTES
from paceline.common.runtime.rpc.status import RETRY_AFTER_KEY, error_from
from paceline.common.runtime.rpc.trust import Connect
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types import wire
from paceline.common.types.draft_tree import Commits, Trees, count_sessions
from paceline.common.types.errors import InvalidRequest, Overloaded, PacelineError, Unavailable, reason_of
from paceline.common.types.images import ImageTokens, Pixels
from paceline.common.types.messages import (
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
from paceline.common.types.workers import (
    CacheTier,
    CacheUsage,
    DrafterInfo,
    DraftInfo,
    LinkCounters,
    Release,
    Side,
    VerifierInfo,
)
from paceline.discovery.in_transit import TasksInTransit
from paceline.discovery.open_batches import OpenBatcher
from paceline.discovery.read_lag import ReadLag
from paceline.text.codec import TextCodec, codec_fingerprint
from paceline.text.reasoning_grammar import end_openers
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import draft_pb2_grpc as draft_grpc
from paceline.v1 import verifier_pb2 as verifier
from paceline.v1 import verifier_pb2_grpc as verifier_grpc

log = logging.getLogger(__name__)

INITIAL_BACKOFF_S = 0.05
STARTUP_BACKOFF_FRACTION = 0.01  # a worker may be loading its model: back off by this fraction of the wait so far
STABLE_CONNECTION_S = 5.0  # a connection that lasts this long resets the backoff
DESCRIBE_TIMEOUT_S = 5.0
WRITE_TIMEOUT_S = 10.0
RELEASE_TIMEOUT_S = 5.0
IMAGE_TIMEOUT_S = 60.0  # an image waits for others, and the first also for its processor to load
MAX_QUEUED_TASKS = 8192  # a longer queue means that the worker has stopped reading
MAX_BATCH_BYTES = MAX_MESSAGE_BYTES // 4


# grpc.aio raises InvalidStateError for a write after the call has ended, before the reader has noticed.
_CONNECTION_ERRORS = (asyncio.InvalidStateError, grpc.aio.BaseError, OSError, TimeoutError)

Info = VerifierInfo | DraftInfo
Task = DraftTask | VerifyTask | Commits | Trees


class WorkerAdapter[TaskT: Task](Protocol):
    """The RPCs and message encoding of one link, which depend on its worker's kind."""

    @property
    def side(self) -> Side: ...

    @property
    def needs_message(self) -> bool:
        """Whether a message must be sent even without tasks, because the requested step interval has changed."""
        ...

    def stub(self, channel: grpc.aio.Channel) -> Any: ...

    async def handshake(self, stub: Any, timeout_s: float) -> Info:
        """Fetch what the router needs before it can use the worker. Raises PacelineError or AioRpcError."""
        ...

    def encode(self, router_id: str, tasks: Sequence[TaskT]) -> Any: ...

    def receive(self, address: str, message: Any, start: float) -> int:
        """Handle a result message and return the number of sessions in it."""
        ...


class Listener(Protocol):
    def up(self, side: Side, address: str, info: Info, router_id: str) -> None: ...

    def draining(self, side: Side, address: str) -> None:
        """The worker is draining. The link stays up until the worker exits."""
        ...

    def down(self, side: Side, address: str) -> None: ...

    def record_encode_time(self, start: float) -> None:
        """Record the router time spent encoding tasks since ``start``, on the ``perf`` clock."""
        ...


class Link[TaskT: Task]:
    """Keeps one worker connected from ``start`` to ``close``.

    Args:
        connect: creates the gRPC channel.
        retry_max_s: maximum backoff between connection attempts.
        rng: jitters the backoff, so that routers do not reconnect together.
        perf: clock that measures router overhead, in seconds.
    """

    def __init__(
        self,
        address: str,
        adapter: WorkerAdapter[TaskT],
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
        self.last_error = "not connected yet"
        self._adapter = adapter
        self._listener = listener
        self._connect = connect
        self._base_id = router_id
        self._retry_max_s = retry_max_s
        self._rng = rng
        self._perf = perf
        self._router_id = router_id
        self._stub: Any = None
        self._opens = OpenBatcher(partial(self._call, "Open"))
        self._outbox: list[TaskT] = []
        self._in_transit: TasksInTransit | None = None  # only verifiers acknowledge tasks
        self._wake = asyncio.Event()
        self._lost = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._log = RateLimitedLogger(log, level=logging.INFO)

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._keep_connected())

    def cancel(self) -> None:
        """Stop the link for good, without waiting for it to close."""
        if self._task is not None and not self._task.cancelling():
            self._task.cancel()

    async def close(self) -> None:
        self.cancel()
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    def put(self, tasks: Sequence[TaskT]) -> None:
        """Queue tasks for the next message. They are dropped while the link is down, as their sessions migrate."""
        if self._stub is None:
            return
        if len(self._outbox) + len(tasks) > MAX_QUEUED_TASKS:
            self.reset()
            return
        self._outbox.extend(tasks)
        if self._in_transit is not None:
            self._in_transit.add(task.fence.session_id for task in tasks if isinstance(task, VerifyTask))
        self._wake.set()

    def reset(self) -> None:
        """Drop the current connection and reconnect."""
        self._lost.set()

    async def open(self, opening: SessionOpen, timeout_s: float) -> str:
        """Open a session and return the worker's incarnation. Raises a PacelineError that clients may see."""
        try:
            request = wire.to_open(opening)
        except (TypeError, ValueError) as error:  # invalid Unicode, or numbers out of range
            problem = f"the prompt and options cannot be sent to a worker: {reason_of(error)}"
            raise InvalidRequest("request", problem=problem) from error
        response = await self._opens.open(request, timeout_s, alone=opening.sampling.grammar is not None)
        if not response.incarnation:
            raise Unavailable(f"a {self._adapter.side.value} worker did not report its incarnation")
        return str(response.incarnation)

    async def release(self, *calls: Release) -> None:
        """Release sessions, in one RPC if they fit. Raises PacelineError."""
        requests = [
            common.ReleaseRequest(
                session_id=call.session_id,
                lease_epoch=call.lease_epoch,
                appended=call.appended,
                append_from=call.append_from,
            )
            for call in calls
        ]
        while requests:
            request = requests.pop(0)
            if sum(item.ByteSize() for item in (request, *requests)) <= MAX_BATCH_BYTES:
                request.more.extend(requests)
                requests = []
            await self._call("Release", request, RELEASE_TIMEOUT_S)

    async def missing_images(self, cache_scope: str, digests: Sequence[bytes]) -> Sequence[bytes]:
        request = verifier.FindImagesRequest(cache_scope=cache_scope, digests=digests)
        return list((await self._call("FindImages", request, DESCRIBE_TIMEOUT_S)).missing)

    async def put_image(self, cache_scope: str, digest: bytes, pixels: Pixels) -> ImageTokens:
        async def chunks() -> AsyncIterator[verifier.ImageChunk]:
            header = verifier.ImageChunk(
                cache_scope=cache_scope, digest=digest, width=pixels.width, height=pixels.height
            )
            for start in range(0, len(pixels.rgb), MAX_BATCH_BYTES):
                chunk = verifier.ImageChunk() if start else header
                chunk.rgb = pixels.rgb[start : start + MAX_BATCH_BYTES]
                yield chunk

        response = await self._call("PutImage", chunks(), IMAGE_TIMEOUT_S)
        return ImageTokens(tuple(response.tokens), response.text_before, response.text_after)

    async def _call(self, method: str, request: Any, timeout_s: float) -> Any:
        if self._stub is None:
            raise Unavailable(f"a {self._adapter.side.value} worker is disconnected")
        try:
            return await getattr(self._stub, method)(request, timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            converted = error_of(error)
            if isinstance(converted, Unavailable):  # gRPC's message would reveal the worker's address
                log.debug("%s of %s: %s", method, self.address, converted)
                converted = Unavailable(f"a {self._adapter.side.value} worker did not respond")
            raise converted from error

    async def _keep_connected(self) -> None:
        backoff_s = INITIAL_BACKOFF_S
        loop = asyncio.get_running_loop()
        first = loop.time()
        while True:
            attempt_start, kind = loop.time(), "lost"
            try:
                async with self._connect(self.address) as channel:
                    await self._serve(channel)
            except grpc.aio.AioRpcError as error:
                kind, self.last_error = error.code().name, describe_grpc_error(error.details() or "no details")
            except Exception as error:  # noqa: BLE001  # if this loop ended, the link would stay down
                kind, self.last_error = type(error).__name__, str(error) or repr(error)
                if not isinstance(error, (PacelineError, *_CONNECTION_ERRORS)):
                    self._log("%s worker %s: internal error", self._adapter.side.value, self.address, cause=error)
            # The log is rate-limited by format string, which holds the kind because the details vary.
            self._log(f"%s worker %s: {kind}: %s", self._adapter.side.value, self.address, self.last_error)
            if not self.counters.connects:
                backoff_s = min(self._retry_max_s, INITIAL_BACKOFF_S + STARTUP_BACKOFF_FRACTION * (loop.time() - first))
            else:
                backoff_s = (
                    INITIAL_BACKOFF_S
                    if loop.time() - attempt_start >= STABLE_CONNECTION_S
                    else min(self._retry_max_s, backoff_s * 2)
                )
            await asyncio.sleep(backoff_s * (0.5 + self._rng.random() / 2))

    async def _serve(self, channel: grpc.aio.Channel) -> None:
        """Connect and serve until the connection is lost, then raise the cause."""
        stub = self._adapter.stub(readable(channel))
        try:
            info = await self._adapter.handshake(stub, DESCRIBE_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise error_of(error) from error
        self.counters.connects += 1
        self._router_id = f"{self._base_id}.{self.counters.connects}"
        self._lost.clear()
        call = stub.Rounds()
        self._stub = stub
        if self._adapter.side is Side.VERIFIER:
            self._in_transit = TasksInTransit(MAX_QUEUED_TASKS)
        self._log("%s worker %s is up, incarnation %s", self._adapter.side.value, self.address, info.incarnation)
        self._listener.up(self._adapter.side, self.address, info, self._router_id)
        spawn = asyncio.get_running_loop().create_task
        tasks = [spawn(self._write(call)), spawn(self._read(call)), spawn(self._lost.wait())]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            self.last_error = "connection reset by the router"
            for task in done:
                if not task.cancelled():  # grpc cancels a reader when the writer aborts the call
                    task.result()
        finally:
            self._stub = None
            self._outbox.clear()
            self.counters.losses += 1
            await cancel_and_wait(*tasks)
            call.cancel()
            self._listener.down(self._adapter.side, self.address)

    async def _write(self, call: Any) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            tasks, self._outbox = self._outbox, []
            start = self._perf()
            messages = list(self._messages(tasks))
            self._listener.record_encode_time(start)
            for message in messages:
                async with asyncio.timeout(WRITE_TIMEOUT_S):
                    await call.write(message)

    def _messages(self, tasks: Sequence[TaskT]) -> Iterator[Any]:
        """Encode tasks as one message, or as several if it would exceed the size limit."""
        if not (tasks or self._adapter.needs_message):
            return
        message = self._adapter.encode(self._router_id, tasks)
        size = message.ByteSize()
        if size > MAX_BATCH_BYTES and len(tasks) > 1:
            half = len(tasks) // 2
            yield from self._messages(tasks[:half])
            yield from self._messages(tasks[half:])
            return
        self.counters.messages_sent += bool(tasks)
        self.counters.sessions_sent += count_sessions(tasks)
        self.counters.bytes_sent += size
        yield message

    async def _read(self, call: Any) -> None:
        while True:
            message = await call.read()
            if message is grpc.aio.EOF:
                raise Unavailable("the worker ended the stream")
            start = self._perf()
            self.counters.bytes_received += message.ByteSize()
            if self._in_transit is not None and message.HasField("heartbeat"):
                message.heartbeat.session_ids.extend(self._in_transit.acknowledge(message.heartbeat))
            if message.leaving:
                self._listener.draining(self._adapter.side, self.address)
            sessions = self._adapter.receive(self.address, message, start)
            self.counters.messages_received += sessions > 0  # heartbeats do not count
            self.counters.sessions_received += sessions
            if self._adapter.needs_message:
                self._wake.set()


def error_of(error: grpc.aio.AioRpcError) -> PacelineError:
    """Convert a worker's RPC status to the error that the worker raised."""
    converted = error_from(error.code(), error.details() or "")
    if isinstance(converted, Overloaded):
        for key, value in error.trailing_metadata() or ():
            if key == RETRY_AFTER_KEY and str(value).isdigit():
                converted.retry_after_s = int(value) / 1000
    return converted


MAX_TOKENIZER_BYTES = 64 * 1024 * 1024
MAX_CODECS = 64

OnDrafts = Callable[[str, Sequence[DraftResult], float], None]
Step = tuple[Sequence[VerifyResult], StepReport]
OnVerdicts = Callable[[str, Sequence[Step], float], None]
OnHeartbeat = Callable[[str, Collection[str], int], None]
OnCache = Callable[[str, tuple[CacheTier, ...], CacheUsage], None]


class Codecs:
    """The verifiers' tokenizers and chat templates by fingerprint. Beyond MAX_CODECS, the oldest is evicted."""

    def __init__(self) -> None:
        self._by_fingerprint: FIFOCache[str, TextCodec] = FIFOCache(MAX_CODECS)

    def get(self, fingerprint: str) -> TextCodec | None:
        return self._by_fingerprint.get(fingerprint)

    async def fetch(self, stub: Any, info: VerifierInfo, timeout_s: float) -> None:
        """Fetch a verifier's tokenizer, unless it is cached or the verifier offers none (empty fingerprint).

        Raises:
            InvalidRequest: the tokenizer is too large or does not match its fingerprint.
        """
        fingerprint = info.codec_fingerprint
        if not fingerprint or fingerprint in self._by_fingerprint:
            return
        files: dict[str, bytearray] = {}
        size = 0
        async for chunk in stub.FetchTokenizer(verifier.FetchTokenizerRequest(), timeout=timeout_s):
            size += len(chunk.data)
            if size > MAX_TOKENIZER_BYTES:
                raise InvalidRequest("tokenizer", expected=f"at most {MAX_TOKENIZER_BYTES} bytes", got=size)
            files.setdefault(chunk.name, bytearray()).extend(chunk.data)
        contents = {name: bytes(data) for name, data in files.items()}
        if codec_fingerprint(contents) != fingerprint:
            raise InvalidRequest("tokenizer", expected=f"fingerprint {fingerprint}", got=codec_fingerprint(contents))
        codec = await asyncio.to_thread(_load_codec, contents)
        self._by_fingerprint.setdefault(fingerprint, codec)


def _load_codec(files: Mapping[str, bytes]) -> TextCodec:
    """Also fill the codec's caches, which takes a run of the template and may take a scan of the vocabulary."""
    codec = TextCodec(files)
    if markers := codec.chat_format.reasoning:
        end_openers(markers, codec)
    return codec


class DraftAdapter:
    side = Side.DRAFT
    needs_message = False

    def __init__(
        self,
        on_drafts: OnDrafts,
        on_redis: Callable[[str, CacheTier], None] | None = None,
        on_versions: Callable[[str, tuple[DrafterInfo, ...]], None] = lambda *_: None,
        on_trees: Callable[[Trees], None] = lambda _: None,
    ) -> None:
        self._on_trees = on_trees
        self._on_versions = on_versions
        self._on_redis = on_redis
        self._on_drafts = on_drafts
        self._warn = RateLimitedLogger(log)

    def stub(self, channel: grpc.aio.Channel) -> Any:
        return draft_grpc.DraftServiceStub(channel)  # type: ignore[no-untyped-call]

    async def handshake(self, stub: Any, timeout_s: float) -> Info:
        return wire.from_draft_description(await stub.Describe(common.DescribeRequest(), timeout=timeout_s))

    def encode(self, router_id: str, tasks: Sequence[DraftTask | Commits]) -> Any:
        return wire.to_draft_batch(router_id, tasks)

    def receive(self, address: str, message: Any, start: float) -> int:
        if self._on_redis is not None and message.HasField("redis"):
            self._on_redis(address, CacheTier("continuations", message.redis.place, message.redis.trouble))
            return 0
        if message.HasField("versions"):
            versions = tuple(wire.from_drafter(each, is_learned=True) for each in message.versions.drafters)
            self._on_versions(address, versions)
            return 0
        num_trees = 0
        for trees in wire.read_trees(message, self._warn):
            self._on_trees(trees)
            num_trees += len(set(trees.session_ids))
        results = from_draft_results(message, self._warn)
        if results or not num_trees:
            self._on_drafts(address, results, start)
        return len(results) + num_trees


class VerifierAdapter:
    side = Side.VERIFIER

    def __init__(self, on_verdicts: OnVerdicts, on_heartbeat: OnHeartbeat, on_cache: OnCache, codecs: Codecs) -> None:
        self._on_verdicts = on_verdicts
        self._on_heartbeat = on_heartbeat
        self._on_cache = on_cache
        self._codecs = codecs
        self._warn = RateLimitedLogger(log)
        self._lag = ReadLag()
        self._sent_interval_s = 0.0

    @property
    def needs_message(self) -> bool:
        return self._lag.interval_s != self._sent_interval_s

    def stub(self, channel: grpc.aio.Channel) -> Any:
        return verifier_grpc.VerifierServiceStub(channel)  # type: ignore[no-untyped-call]

    async def handshake(self, stub: Any, timeout_s: float) -> Info:
        info = wire.from_verifier_description(await stub.Describe(common.DescribeRequest(), timeout=timeout_s))
        await self._codecs.fetch(stub, info, timeout_s)
        self._lag, self._sent_interval_s = ReadLag(), 0.0
        return info

    def encode(self, router_id: str, tasks: Sequence[VerifyTask | Trees]) -> Any:
        batch = wire.to_verify_batch(router_id, tasks)
        self._sent_interval_s = self._lag.interval_s
        batch.step_interval_us = round(1e6 * self._sent_interval_s)
        return batch

    def receive(self, address: str, message: Any, start: float) -> int:
        if message.HasField("heartbeat"):
            self._on_heartbeat(address, message.heartbeat.session_ids, message.heartbeat.kv_held)
            return 0
        if message.cache:
            self._on_cache(address, wire.from_cache(message), wire.from_cache_usage(message.cache_usage))
            return 0
        if message.sent_us:
            self._lag.observe(message.sent_us / 1e6, time.monotonic())
        steps = [from_verify_results(part, self._warn) for part in (message, *message.later_steps)]
        self._on_verdicts(address, steps, start)
        return sum(len(results) for results, _ in steps)


def from_draft_results(message: draft.DraftBatchResult, warn: RateLimitedLogger) -> list[DraftResult]:
    """Decode draft results. A malformed one becomes an empty proposal, or is dropped if its fence is invalid too."""
    runs = _decode_results(
        message.results, wire.read_draft_results, lambda fence: [DraftResult(fence, EMPTY_PROPOSAL)], warn
    )
    return [result for run in runs for result in run]


def from_verify_results(
    message: verifier.VerifyBatchResult, warn: RateLimitedLogger
) -> tuple[list[VerifyResult], StepReport]:
    """Decode verify results. A malformed one reopens its session, or is dropped if its fence is invalid too."""
    fallback = partial(VerifyResult, outcome=Resync(ResyncReason.UNKNOWN_SESSION))
    results = list(_decode_results(message.results, wire.from_verify_result, fallback, warn))
    if message.HasField("verdicts"):
        try:
            results += wire.from_verdicts(message.verdicts)
        except InvalidRequest as error:  # the next results reveal the gap
            warn("a worker sent malformed VerdictColumns: %r", error)
    return results, wire.from_step(message.step)


def _decode_results[T](
    results: Iterable[Any], read: Callable[[Any], T], fallback: Callable[[Fence], T], warn: RateLimitedLogger
) -> Iterator[T]:
    for result in results:
        try:
            yield read(result)
        except Exception as error:  # noqa: BLE001  # one malformed result must not fail the batch
            warn("a worker sent a malformed %s: %r", type(result).__name__, error)
            with suppress(InvalidRequest):
                yield fallback(wire.from_fence(result.fence))
