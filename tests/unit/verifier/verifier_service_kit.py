"""A verifier service on its own gRPC server, for tests."""

import contextlib
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import grpc
import pytest
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.types import wire
from paceline.common.types.messages import (
    SessionOpen,
    StepReport,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.discovery.links import from_verify_results
from paceline.engine.interface import StepPlan, StepResult
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.service import FILE_CHUNK_BYTES, SERVICE_NAME, VerifierService, add_to

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded
from tests.unit.verifier.verifier_kit import ScriptedEngine, make_verifier

FILES = {"tokenizer.json": b"{}" * FILE_CHUNK_BYTES, "empty.txt": b""}


@dataclass
class GatedEngine(ScriptedEngine):
    """Waits in its thread until the gate opens."""

    gate: threading.Event = field(default_factory=threading.Event)
    entered: int = 0

    def step(self, plan: StepPlan) -> StepResult:
        self.entered += 1
        assert self.gate.wait(PATIENCE_S)
        return super().step(plan)


@dataclass
class Served:
    """A served verifier and a channel to it."""

    verifier: NativeVerifier
    engine: ScriptedEngine
    service: VerifierService
    channel: grpc.aio.Channel

    def __post_init__(self) -> None:
        self.stub: Any = VerifierServiceStub(self.channel)  # type: ignore[no-untyped-call]

    async def open(self, *sources: SessionOpen) -> None:
        for source in sources:
            opened = await self.stub.Open(wire.to_open(source), timeout=PATIENCE_S)
            assert (opened.incarnation, opened.model_id) == ("inc-1", "scripted")

    def rounds(self) -> Any:
        return self.stub.Rounds(timeout=PATIENCE_S)


@contextlib.asynccontextmanager
async def served(engine: ScriptedEngine | None = None, *, limits: Any = None, **options: Any) -> AsyncIterator[Served]:
    verifier, engine = make_verifier(engine, **(limits or {}))
    options.setdefault("stall_timeout_s", FOREVER_S)  # a test may hold the engine for as long as the machine needs
    service = VerifierService(verifier, engine, pb.VerifierDescription(incarnation="inc-1"), FILES, **options)
    server = WorkerServer("127.0.0.1", 0, services=(SERVICE_NAME,), add=add_to(service))
    port = await server.start()
    service.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield Served(verifier, engine, service, channel)
    finally:
        await service.stop()
        await server.stop(0)


def batch(*tasks: VerifyTask, router: str = "r1") -> pb.VerifyBatch:
    return pb.VerifyBatch(router_id=router, tasks=[wire.to_verify_task(task) for task in tasks])


async def read(stream: Any) -> tuple[list[VerifyResult], StepReport]:
    """Return the next results, skipping heartbeats and the progress reports before them."""
    message = await bounded(stream.read())
    assert message is not grpc.aio.EOF
    is_progress_report = message.HasField("step") and not message.results and not message.HasField("verdicts")
    if message.HasField("heartbeat") or is_progress_report:
        return await read(stream)
    return from_verify_results(message, pytest.fail)


def tokens_of(result: VerifyResult) -> tuple[int, ...]:
    assert isinstance(result.outcome, Verdict), result
    return result.outcome.tokens


async def code_of(call: Any) -> grpc.StatusCode:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await bounded(call)
    code: grpc.StatusCode = caught.value.code()
    return code
