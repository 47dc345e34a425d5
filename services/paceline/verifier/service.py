"""The verifier's gRPC service."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Mapping

import grpc

from paceline.cache.prefixes.tiers import TieredCache
from paceline.common.config.verifier import ImagesConfig
from paceline.common.runtime.rpc.calls import Context, abort_on_error
from paceline.common.runtime.rpc.trust import OPEN, Connect
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.runtime.worker.service import HOUSEKEEPING_S, WorkerService
from paceline.common.runtime.worker.streams import RouterStream
from paceline.common.runtime.worker.watchdog import STALL_TIMEOUT_S, Watchdog
from paceline.common.types import wire
from paceline.common.types.errors import Described, InvalidRequest, Unavailable
from paceline.common.types.facts import StepRun
from paceline.common.types.images import Pixels
from paceline.common.types.messages import Resync, ResyncReason, SessionOpen
from paceline.common.types.workers import CacheUsage
from paceline.engine.grammar import Grammars
from paceline.engine.interface import Engine
from paceline.engine.vision.images import NativeImages
from paceline.v1 import common_pb2 as common
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceServicer, add_VerifierServiceServicer_to_server
from paceline.verifier.cache_capacity import CapacityMeter
from paceline.verifier.delegating.executor import DelegatingExecutor
from paceline.verifier.delegating.process.client import RemoteEngine
from paceline.verifier.delegating.result_loop import ResultLoop
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.executor import STEP_TIMEOUT_S, Executor
from paceline.verifier.grammars import AsyncGrammarCompiler
from paceline.verifier.image_store import ImageStore
from paceline.verifier.native.executor import NativeExecutor
from paceline.verifier.native.step_loop import StepLoop
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import wants_prompt_logprobs
from paceline.verifier.streams import (
    HEARTBEAT_S,
    MAX_RESULT_BYTES,
    CacheTierReporter,
    Heartbeats,
    VerdictStream,
    VerdictStreams,
)
from paceline.verifier.verifier import Verifier

log = logging.getLogger(__name__)

SERVICE_NAME = pb.DESCRIPTOR.services_by_name["VerifierService"].full_name
FILE_CHUNK_BYTES = 256 * 1024
DEFAULT_IMAGE_BYTES = ImagesConfig().cache_bytes


def check_prompt_logprobs_size(opening: SessionOpen) -> None:
    """Raise InvalidRequest if the requested prompt logprobs might not fit in one message."""
    num_logprobs = opening.sampling.prompt_logprobs
    max_position_bytes = 16 + 9 * (num_logprobs or 0)
    max_prompt_len = MAX_RESULT_BYTES // max_position_bytes
    if wants_prompt_logprobs(opening) and opening.prompt_len > max_prompt_len:
        expected = f"a prompt of at most {max_prompt_len} tokens with {num_logprobs} logprobs per token"
        raise InvalidRequest("prompt_logprobs", expected=expected, got=Described(f"{opening.prompt_len} tokens"))


class VerifierService(WorkerService, VerifierServiceServicer):
    """Serves a ``Verifier`` over grpc.aio. Only the event loop's thread may access the verifier.

    Args:
        description: The response to Describe.
        files: The tokenizer's files by name.
        thread: The thread that loaded the engine. Omit it if the engine can run in any thread.
        compiler: Compiles grammars. Without one, requests with a grammar are refused.
        connect: Opens channels to draft workers that need context features.
        tiers: The prefix cache tiers outside the engine.
        native_images: Those of a native engine that takes images.
        image_bytes: The memory budget for images.
        observe: Called after every step.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        verifier: Verifier,
        engine: Engine | RemoteEngine,
        description: pb.VerifierDescription,
        files: Mapping[str, bytes],
        *,
        thread: ComputeThread | None = None,
        compiler: Grammars | None = None,
        connect: Connect = OPEN.channel,
        tiers: TieredCache | None = None,
        capacity: CapacityMeter | None = None,
        native_images: NativeImages | None = None,
        image_bytes: int = DEFAULT_IMAGE_BYTES,
        observe: Callable[[StepRun], None] | None = None,
        clock: Callable[[], float] = time.monotonic,
        step_timeout_s: float = STEP_TIMEOUT_S,
        stall_timeout_s: float = STALL_TIMEOUT_S,
        housekeeping_s: float = HOUSEKEEPING_S,
    ) -> None:
        thread = thread or ComputeThread("engine")
        streams = VerdictStreams()
        executor: Executor
        self._step_loop: StepLoop | ResultLoop
        if isinstance(verifier, DelegatingVerifier):
            assert isinstance(engine, RemoteEngine), engine
            executor = DelegatingExecutor(verifier, engine, connect=connect, tiers=tiers, wake=self._wake)
            self._step_loop = ResultLoop(
                executor, engine, deliver=streams.deliver, observe=observe, clock=clock, timeout_s=step_timeout_s
            )
        else:
            assert isinstance(verifier, NativeVerifier), verifier
            assert not isinstance(engine, RemoteEngine), engine
            executor = NativeExecutor(
                verifier, engine, thread, connect=connect, tiers=tiers, wake=self._wake, images=native_images
            )
            self._step_loop = StepLoop(
                verifier,
                executor,
                thread,
                deliver=streams.deliver,
                observe=observe,
                clock=clock,
                step_timeout_s=step_timeout_s,
            )
        engine_side = self._step_loop if isinstance(self._step_loop, ResultLoop) else thread
        watchdog = Watchdog("the engine", engine_side.progress, stall_timeout_s)
        heartbeats = Heartbeats(streams, verifier, lambda: watchdog.is_stalled)
        self._verifier = verifier
        self._tokenizer_files = files
        self._tiers = tiers
        self._capacity = capacity
        self._results = streams
        self._executor = executor
        images, support = engine.images if isinstance(engine, RemoteEngine) else native_images, verifier.info.images
        self._image_store = None
        if images is not None and support is not None:
            self._image_store = ImageStore(images, support, image_bytes, verifier.image_digests)
        self._grammars = AsyncGrammarCompiler(compiler)
        reporter = None if tiers is None else CacheTierReporter(streams, tiers, self._cache_usage)
        cache_runners = [runner for runner in (reporter, capacity) if runner is not None]
        super().__init__(
            "the verifier",
            verifier,
            description,
            streams,
            [self._step_loop, *executor.runners, watchdog, heartbeats, *cache_runners],
            log=log,
            clock=clock,
            housekeeping_s=housekeeping_s,
        )

    async def stop(self) -> None:
        await super().stop()
        self._grammars.close()
        if self._tiers is not None:
            await self._tiers.close()

    async def drain(self) -> AsyncIterator[int]:
        async for num_sessions in super().drain():
            if not num_sessions:  # the process may be stopped once this is reported
                await self._executor.save_recent_prompts()
            yield num_sessions

    def _start_draining(self) -> None:
        """Announce draining only after the sessions' KV blocks are stored where other verifiers can load them."""
        if self._tiers is None:
            super()._start_draining()
            return
        flush = asyncio.create_task(self._executor.flush())
        flush.add_done_callback(lambda _: self._results.notify_draining())
        self._tasks.append(flush)

    async def _open(self, request: common.SessionOpen) -> str:
        opening = wire.from_open(request)
        check_prompt_logprobs_size(opening)
        grammar = await self._grammars.state(opening)
        self._require_not_draining()
        if opening.images:
            opening = self._images().bind(opening)
        if self._verifier.open(opening, self._clock(), grammar):
            self._executor.on_open(opening)
        return self._verifier.info.model_id

    # The generated stubs dictate the RPCs' names and signatures.
    async def FetchTokenizer(  # noqa: N802
        self, request: pb.FetchTokenizerRequest, context: Context
    ) -> AsyncIterator[common.FileChunk]:
        for name, data in self._tokenizer_files.items():
            for start in range(0, max(1, len(data)), FILE_CHUNK_BYTES):
                end = start + FILE_CHUNK_BYTES
                yield common.FileChunk(name=name, data=data[start:end], last=end >= len(data))

    async def DescribeCache(  # noqa: N802
        self, request: pb.DescribeCacheRequest, context: Context
    ) -> pb.CacheDescription:
        if self._tiers is None:
            return pb.CacheDescription()
        tiers = self._tiers.counters().items()
        tenants = self._tiers.tenants().items()
        return pb.CacheDescription(
            tiers=[pb.CacheTierCounters(name=name, counters=counters) for name, counters in tiers],
            tenants=[pb.TenantUsage(tenant=name, bytes=usage.bytes, hits=usage.hits) for name, usage in tenants],
            usage=wire.to_cache_usage(self._cache_usage()),
        )

    def _cache_usage(self) -> CacheUsage:
        assert self._tiers is not None
        capacities = self._capacity.capacities if self._capacity else ()
        return CacheUsage(capacities, dict(self._tiers.prompt_tokens), self._executor.read_cost("redis"))

    async def FindImages(self, request: pb.FindImagesRequest, context: Context) -> pb.FindImagesResponse:  # noqa: N802
        async with abort_on_error(context):
            missing = self._images().missing(request.cache_scope, request.digests)
        return pb.FindImagesResponse(missing=missing)

    async def PutImage(self, chunks: AsyncIterator[pb.ImageChunk | None], context: Context) -> pb.ImageTokens:  # noqa: N802
        async with abort_on_error(context):
            store = self._images()
            first, pixels = await _read_image(chunks, store.support.max_pixels)
            tokens = await store.put(first.cache_scope, first.digest, pixels)
        return pb.ImageTokens(**tokens._asdict())

    def _images(self) -> ImageStore:
        if self._image_store is None:  # a router asks only if the verifier has restarted since it was described
            raise Unavailable(f"this verifier takes no images: {self._verifier.info.text_only_reason}")
        return self._image_store

    def _take(self, message: pb.VerifyBatch, stream: RouterStream) -> None:
        if isinstance(stream, VerdictStream):
            stream.step_interval_s = min(message.step_interval_us / 1e6, HEARTBEAT_S)
        response = pb.VerifyBatchResult()
        for trees in wire.read_trees(message, self._warn):
            for failure in self._verifier.receive_trees(stream.router_id, trees, self._clock()):
                response.results.append(self._results.encode(failure))
        for task in message.tasks:  # submitted without yielding, so that they share a step
            response.results.extend(self._submit(stream.router_id, task))
        if response.results:
            stream.send(response)

    def _submit(self, router_id: str, message: pb.VerifyTask) -> list[pb.VerifyResult]:
        try:
            tasks = wire.read_verify_tasks(message)
        except Exception as error:  # noqa: BLE001  # a malformed round must not affect the rest of its batch
            self._warn("router %s sent a malformed round: %r", router_id, error)
            return [pb.VerifyResult(fence=message.fence, resync=wire.to_resync(Resync(ResyncReason.UNKNOWN_SESSION)))]
        now = self._clock()
        results = [self._verifier.submit(router_id, task, now) for task in tasks]
        return [self._results.encode(result) for result in results if result is not None]

    def _wake(self) -> None:
        self._step_loop.wake()
        self._executor.wake()

    def _changed(self) -> None:
        self._step_loop.wake()  # freed KV space may admit a waiting round, and an engine may have requests to close

    def _on_router_gone(self, router_id: str, dropped: int) -> None:
        log.info("router %s disconnected; released %d sessions", router_id, dropped)
        self._changed()


async def _read_image(chunks: AsyncIterator[pb.ImageChunk | None], max_pixels: int) -> tuple[pb.ImageChunk, Pixels]:
    first = pb.ImageChunk()
    rgb = bytearray()
    async for chunk in chunks:
        if chunk is None:
            raise InvalidRequest("image", problem="a part of it cannot be decoded")
        first = first if rgb else chunk
        rgb += chunk.rgb
        if len(rgb) > 3 * max_pixels:
            raise InvalidRequest("image", expected=f"at most {max_pixels} pixels", got=Described("more"))
    if not 0 < len(rgb) == 3 * first.width * first.height:
        raise InvalidRequest("image", expected=f"{first.width} by {first.height} pixels", got=len(rgb) // 3)
    return first, Pixels(first.width, first.height, bytes(rgb))


def add_to(service: VerifierService) -> Callable[[grpc.aio.Server], None]:
    """Return the function that registers ``service`` with a gRPC server."""
    return lambda server: add_VerifierServiceServicer_to_server(service, server)  # type: ignore[no-untyped-call]
