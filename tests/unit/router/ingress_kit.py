"""An in-process verifier for tests of the router's host process."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.types import wire
from paceline.common.types.capabilities import Capabilities
from paceline.common.types.messages import (
    PROTOCOL_VERSION,
    SAMPLER_VERSION,
    Finish,
    FinishReason,
    TokenSource,
    Verdict,
    VerifyResult,
)
from paceline.v1 import common_pb2 as common
from paceline.v1 import verifier_pb2 as verifier
from paceline.v1 import verifier_pb2_grpc as verifier_grpc

STEP_S = 0.02


class CountingVerifier(verifier_grpc.VerifierServiceServicer):
    """Generates one token per round, without drafts. Each token's id is its position."""

    def __init__(self) -> None:
        self.limits: dict[str, int] = {}
        self.finishing = False  # when set, every session's next token is its last

    async def Describe(self, request: Any, context: Any) -> verifier.VerifierDescription:  # noqa: N802
        model = common.ModelDescription(
            model_id="counting", fingerprint="f" * 64, numerics_class="c" * 64, vocab_size=2**20, context_length=2**16
        )
        limits = common.WorkerLimits(max_sessions=64, max_queue=64, max_draft_tokens=4, kv_tokens=2**20)
        return verifier.VerifierDescription(
            protocol_version=PROTOCOL_VERSION,
            takes_columns=True,
            max_credit=1,
            capabilities=wire.to_capabilities(Capabilities()),
            sampler_version=SAMPLER_VERSION,
            incarnation="here",
            limits=limits,
            model=model,
        )

    async def Open(self, request: Any, context: Any) -> common.OpenResponse:  # noqa: N802
        opening = wire.from_open(request)
        self.limits[opening.session_id] = opening.prompt_len + opening.sampling.max_tokens
        return common.OpenResponse(incarnation="here", model_id="counting")

    async def Release(self, request: Any, context: Any) -> common.ReleaseResponse:  # noqa: N802
        return common.ReleaseResponse(released=True)

    async def Rounds(self, requests: Any, context: Any) -> AsyncIterator[verifier.VerifyBatchResult]:  # noqa: N802
        async for batch in requests:
            await asyncio.sleep(STEP_S)
            results = [self._verdict(task) for run in batch.tasks for task in wire.read_verify_tasks(run)]
            yield verifier.VerifyBatchResult(results=[wire.to_verify_result(result) for result in results])

    def _verdict(self, task: Any) -> VerifyResult:
        position = task.fence.base_len
        last = self.finishing or position + 1 == self.limits[task.fence.session_id]
        finish = Finish(FinishReason.LENGTH) if last else None
        source = (TokenSource.TARGET_ONLY,)
        verdict = Verdict((position,), source, 0, 0, f"{position} ", finish, verifier_model_id="counting")
        return VerifyResult(task.fence, verdict)


@contextlib.asynccontextmanager
async def counting_verifier(port: int = 0) -> AsyncIterator[tuple[str, CountingVerifier]]:
    """Yield the address and the verifier. A given port must be reserved."""
    service = CountingVerifier()

    def add(server: grpc.aio.Server) -> None:
        verifier_grpc.add_VerifierServiceServicer_to_server(service, server)  # type: ignore[no-untyped-call]

    server = WorkerServer("127.0.0.1", port, services=("paceline.v1.VerifierService",), add=add, reuse_port=port > 0)
    port = await server.start()
    try:
        yield f"127.0.0.1:{port}", service
    finally:
        await server.stop(0)
