"""A draft service on a server of its own, for tests."""

import contextlib
import threading
from collections.abc import AsyncIterator, Sequence
from typing import Any

import grpc
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.types import wire
from paceline.common.types.messages import DraftResult, DraftTask, Proposal, SessionOpen
from paceline.draft.service import SERVICE_NAME, DraftService, add_to
from paceline.draft.worker import DraftWorker
from paceline.drafters.interface import Drafter, DraftRequest
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as pb
from paceline.v1.draft_pb2_grpc import DraftServiceStub

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded
from tests.unit.draft.draft_kit import INCARNATION, CountingDrafter

PROMPT = (1, 2, 3, 1, 2)


class GatedDrafter(CountingDrafter):
    """Waits in its thread until the gate opens."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.gate, self.entered = threading.Event(), threading.Event()

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        self.entered.set()
        assert self.gate.wait(PATIENCE_S)
        return super().propose(requests)


class Cluster:
    """A served worker and a channel to it."""

    def __init__(self, worker: DraftWorker, service: DraftService, channel: grpc.aio.Channel) -> None:
        self.worker, self.service, self.channel = worker, service, channel
        self.stub: Any = DraftServiceStub(channel)  # type: ignore[no-untyped-call]

    async def open(self, what: SessionOpen) -> common.OpenResponse:
        response: common.OpenResponse = await self.stub.Open(wire.to_open(what), timeout=PATIENCE_S)
        return response

    def rounds(self) -> Any:
        return self.stub.Rounds(timeout=PATIENCE_S)


@contextlib.asynccontextmanager
async def served(*drafters: Drafter, **options: Any) -> AsyncIterator[Cluster]:
    worker = DraftWorker(drafters, drafters[0].name, incarnation=INCARNATION)
    options.setdefault("stall_timeout_s", FOREVER_S)  # a test may hold the drafter for as long as the machine needs
    service = DraftService(worker, pb.DraftDescription(incarnation=INCARNATION), **options)
    server = WorkerServer("127.0.0.1", 0, services=(SERVICE_NAME,), add=add_to(service))
    port = await server.start()
    service.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield Cluster(worker, service, channel)
    finally:
        await service.stop()
        await server.stop(0)


def batch(*tasks: DraftTask, router: str = "r") -> pb.DraftBatch:
    return pb.DraftBatch(router_id=router, tasks=[wire.to_draft_task(task) for task in tasks])


async def read(stream: Any) -> list[DraftResult]:
    message = await bounded(stream.read())
    assert message is not grpc.aio.EOF
    return [result for run in message.results for result in wire.read_draft_results(run)]


def drafted(result: DraftResult) -> tuple[int, ...]:
    assert isinstance(result.outcome, Proposal)
    return result.outcome.tokens
