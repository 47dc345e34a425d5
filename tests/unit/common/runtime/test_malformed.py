"""A malformed message on any stream is logged and affects nothing else."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

import grpc
import pytest
from paceline.common.runtime.rpc.calls import readable
from paceline.common.runtime.rpc.server import CHANNEL_OPTIONS
from paceline.common.types import wire
from paceline.discovery.links import from_verify_results
from paceline.draft.intake import MIN_CREDIT_BYTES, WINDOW_BYTES
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import verifier_pb2 as verifier
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub

from tests.support.waiting import PATIENCE_S, bounded
from tests.unit.draft import draft_kit, draft_service_kit
from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, tokens_of
from tests.unit.router.router_workers import ScriptedDraft, ScriptedVerifier, plain
from tests.unit.verifier import verifier_kit, verifier_service_kit

GARBAGE = b"\xff\xff\xff garbage"
FENCE = common.Fence(session_id="s", round_id=7, prefix_digest=b"short")


def raw(channel: grpc.aio.Channel, service: str, method: str) -> Any:
    """Open a stream that sends raw bytes to a method."""
    return channel.stream_stream(f"/paceline.v1.{service}/{method}")(timeout=PATIENCE_S)


def quiet(log: pytest.LogCaptureFixture) -> bool:
    """Return whether no traceback was logged."""
    # gRPC's shared poller can still deliver an event to an earlier test's closed loop.
    return not any(record.exc_info and "PollerCompletionQueue" not in record.getMessage() for record in log.records)


BROKEN_ROUNDS = {
    "nothing in it": verifier.VerifyTask(),
    "a short digest": verifier.VerifyTask(fence=FENCE),
    "a distribution that is none": verifier.VerifyTask(
        fence=FENCE, draft_tokens=[1], distributions=[common.SparseDistribution(ids=[1], probabilities=[float("nan")])]
    ),
}


async def test_verifier_survives_malformed_rounds(
    caplog: pytest.LogCaptureFixture,
) -> None:
    source = verifier_kit.opening()
    expected = verifier_kit.plain(source)[0]
    async with verifier_service_kit.served() as served:
        await served.open(source)
        stream = raw(served.channel, "VerifierService", "Rounds")
        good = wire.to_verify_task(verifier_kit.task(source))
        for message in (GARBAGE, verifier.VerifyBatch(router_id="r1", tasks=[*BROKEN_ROUNDS.values(), good])):
            await stream.write(message if isinstance(message, bytes) else message.SerializeToString())
        results: list[Any] = []
        while len(results) < 1 + len(BROKEN_ROUNDS):
            message = verifier.VerifyBatchResult.FromString(await bounded(stream.read()))
            results += [result.WhichOneof("outcome") for result in message.results]
            results += ["verdict"] * len(message.verdicts.session_ids)
        assert results == ["resync"] * len(BROKEN_ROUNDS) + ["verdict"]
        for _ in range(50):
            await stream.write(GARBAGE)
        later = wire.to_verify_task(verifier_kit.task(source, expected[:1], round_id=2))
        await stream.write(verifier.VerifyBatch(router_id="r1", tasks=[later]).SerializeToString())
        results = []
        while not results:  # heartbeats have none
            message = verifier.VerifyBatchResult.FromString(await bounded(stream.read()))
            results, _ = from_verify_results(message, pytest.fail)
        assert [result.outcome.tokens for result in results] == [expected[1:2]]
    assert quiet(caplog)
    assert sum("cannot be decoded" in line for line in caplog.messages) == 1


async def test_draft_worker_survives_malformed_requests(
    caplog: pytest.LogCaptureFixture,
) -> None:
    prompt = draft_service_kit.PROMPT
    async with draft_service_kit.served(NgramDrafter()) as served:
        await served.open(draft_kit.opening(tokens=prompt))
        stream = raw(served.channel, "DraftService", "Rounds")
        good = wire.to_draft_task(draft_kit.task(prompt))
        await stream.write(GARBAGE)
        tasks = [draft.DraftTask(), draft.DraftTask(fence=FENCE), good]
        await stream.write(draft.DraftBatch(router_id="r", tasks=tasks).SerializeToString())
        results: list[Any] = []
        while len(results) < len(tasks):
            results += draft.DraftBatchResult.FromString(await bounded(stream.read())).results
        assert [len(result.proposal.tokens) for result in results] == [0, 0, 4]
    assert quiet(caplog)


async def test_the_feature_stream_survives_malformed_messages(caplog: pytest.LogCaptureFixture) -> None:
    async with draft_service_kit.served(NgramDrafter()) as served:
        stream = raw(served.channel, "DraftService", "Features")
        assert draft.FeatureCredit.FromString(await bounded(stream.read())).bytes == WINDOW_BYTES
        broken = draft.FeatureChunk(data=bytes(MIN_CREDIT_BYTES))  # of no session, and of no position
        for _ in range(3):
            await stream.write(GARBAGE)
            await stream.write(broken.SerializeToString())
            assert draft.FeatureCredit.FromString(await bounded(stream.read())).bytes == len(broken.data)
        await stream.write(draft.FeatureChunk(session_id="s", incarnation=draft_kit.INCARNATION).SerializeToString())
        (want,) = draft.FeatureCredit.FromString(await bounded(stream.read())).wants
        assert want.refused
    assert quiet(caplog)


async def status(channel: Any, method: str) -> grpc.StatusCode:
    """Return the status of a call with undecodable bytes."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await bounded(channel.unary_unary(method)(GARBAGE, timeout=PATIENCE_S))
    code: grpc.StatusCode = caught.value.code()
    return code


async def test_workers_reject_undecodable_requests(caplog: pytest.LogCaptureFixture) -> None:
    async with verifier_service_kit.served() as served:
        for method in ("Describe", "Open", "Release", "FetchTokenizer", "DescribeCache"):
            found = await status(served.channel, f"/paceline.v1.VerifierService/{method}")
            assert found is grpc.StatusCode.INVALID_ARGUMENT, method
        assert await status(served.channel, "/grpc.health.v1.Health/Check") is grpc.StatusCode.INVALID_ARGUMENT
        assert await served.stub.Describe(common.DescribeRequest()) == verifier.VerifierDescription(incarnation="inc-1")
    assert quiet(caplog)


@contextlib.asynccontextmanager
async def responding_with(*messages: bytes) -> AsyncIterator[grpc.aio.Channel]:
    """Yield a channel to a server that responds to every call with these bytes and keeps the stream open."""

    async def respond(request: Any, context: Any) -> AsyncIterator[bytes]:
        for message in messages:
            yield message
        if hasattr(request, "__aiter__"):
            async for _ in request:
                pass

    class Everything(grpc.GenericRpcHandler):
        def service(self, details: Any) -> Any:
            streams = details.method.endswith(("Rounds", "Features"))
            make = grpc.stream_stream_rpc_method_handler if streams else grpc.unary_stream_rpc_method_handler
            return make(respond)

    server = grpc.aio.server(options=CHANNEL_OPTIONS)
    server.add_generic_rpc_handlers((Everything(),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield channel
    finally:
        await server.stop(0)


async def test_an_undecodable_response_reads_as_an_empty_message(caplog: pytest.LogCaptureFixture) -> None:
    good = verifier.VerifyBatchResult(results=[verifier.VerifyResult(fence=FENCE)])
    async with responding_with(GARBAGE, good.SerializeToString(), GARBAGE) as channel:
        stub: Any = VerifierServiceStub(readable(channel))  # type: ignore[no-untyped-call]
        call = stub.Rounds(timeout=PATIENCE_S)
        assert [await bounded(call.read()) for _ in range(3)] == [type(good)(), good, type(good)()]
        call.cancel()
    async with responding_with(GARBAGE) as channel:
        stub = VerifierServiceStub(readable(channel))  # type: ignore[no-untyped-call]
        assert await bounded(stub.Open(common.SessionOpen())) == common.OpenResponse()
    assert quiet(caplog)
    assert len([line for line in caplog.messages if "cannot be decoded" in line]) == 2


def no_outcome(result: Any) -> None:
    result.ClearField("verdict" if isinstance(result, verifier.VerifyResult) else "proposal")


def odd_sources(result: Any) -> None:
    if isinstance(result, verifier.VerifyResult):
        result.verdict.sources.append(99)  # type: ignore[arg-type]  # on purpose
    else:
        result.proposal.confidence.append(0.5)
        result.proposal.tokens.append(1)


class Corrupting:
    """Corrupts some of a scripted worker's results, each time in a different way."""

    ways: Sequence[Callable[[Any], None]] = (no_outcome, odd_sources)

    def __init__(self) -> None:
        self.broken = 0
        self.seen = 0

    def __call__(self, message: Any) -> Any:
        for result in message.results:
            self.seen += 1
            if self.seen % 7 == 0:
                self.ways[self.broken % len(self.ways)](result)
                self.broken += 1
        return message


class SloppyVerifier(ScriptedVerifier):
    def __init__(self) -> None:
        super().__init__()
        self.sloppy = Corrupting()

    async def Rounds(self, requests: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        async for message in super().Rounds(requests, context):
            yield self.sloppy(message)


class SloppyDraft(ScriptedDraft):
    def __init__(self) -> None:
        super().__init__()
        self.sloppy = Corrupting()

    async def Rounds(self, requests: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        async for message in super().Rounds(requests, context):
            yield self.sloppy(message)


async def test_a_router_survives_malformed_results(caplog: pytest.LogCaptureFixture) -> None:
    verifier_worker, draft_worker = SloppyVerifier(), SloppyDraft()
    async with cluster([verifier_worker], [draft_worker]) as router:
        responses = await asyncio.gather(*(collect(router, ask(60, seed)) for seed in range(6)))
        connects = [worker.link.connects for worker in router.snapshot().workers]
    assert [tokens_of(events) for events in responses] == [plain(PROMPT, 60, seed) for seed in range(6)]
    assert verifier_worker.sloppy.broken > 5
    assert draft_worker.sloppy.broken
    assert connects == [1, 1]
    assert quiet(caplog)


class WithoutIncarnation(ScriptedVerifier):
    """Omits its incarnation when it opens a session."""

    async def Open(self, request: Any, context: Any) -> Any:  # noqa: N802
        await super().Open(request, context)
        return common.OpenResponse()


async def test_malformed_open_response_is_detected_immediately() -> None:
    nameless, good = WithoutIncarnation(incarnation="t-1"), ScriptedVerifier(incarnation="t-2")
    async with cluster([nameless, good]) as router:
        responses = await asyncio.gather(*(collect(router, ask(5, seed)) for seed in range(4)))
    assert [tokens_of(events) for events in responses] == [plain(PROMPT, 5, seed) for seed in range(4)]
    assert nameless.opened
