"""Callers without the cluster token can only check health."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.runtime.rpc.trust import OPEN, TOKEN_KEY, VARIABLE, Trust
from paceline.common.types.errors import InvalidRequest
from paceline.v1 import common_pb2 as common
from paceline.v1 import verifier_pb2
from paceline.v1 import verifier_pb2_grpc as verifier_grpc

from tests.support.waiting import PATIENCE_S
from tests.unit.router.ingress_kit import CountingVerifier

TOKEN = "a-token-of-a-cluster"
SERVICES = (
    verifier_pb2.DESCRIPTOR.services_by_name["VerifierService"],
    reflection_pb2.DESCRIPTOR.services_by_name["ServerReflection"],
)
CLOSED = [f"/{service.full_name}/{method.name}" for service in SERVICES for method in service.methods]
CLOSED += ["/grpc.health.v1.Health/Watch", "/grpc.health.v1.Health/List"]


@pytest.fixture
async def address() -> AsyncIterator[str]:
    def add(server: grpc.aio.Server) -> None:
        verifier_grpc.add_VerifierServiceServicer_to_server(CountingVerifier(), server)  # type: ignore[no-untyped-call]

    services = ("paceline.v1.VerifierService",)
    server = WorkerServer("127.0.0.1", 0, services=services, add=add, interceptors=Trust(TOKEN).gate())
    yield f"127.0.0.1:{await server.start()}"
    await server.stop(0)


@pytest.mark.parametrize("token", [None, "", TOKEN[:-1], TOKEN.upper(), f"{TOKEN}x"])
async def test_unauthenticated_calls_are_rejected(address: str, token: str | None) -> None:
    metadata = () if token is None else ((TOKEN_KEY, token),)
    async with OPEN.channel(address) as channel:
        for method in CLOSED:
            call: Any = channel.stream_stream(method)(metadata=metadata, timeout=PATIENCE_S)  # says nothing, and waits
            assert await call.code() is grpc.StatusCode.UNAUTHENTICATED, method
        health = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=PATIENCE_S)
        assert health.status == health_pb2.HealthCheckResponse.SERVING


async def test_calls_between_services_bypass_proxies(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy would see the cluster token."""
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    async with Trust(TOKEN).channel(address) as channel:
        stub: Any = verifier_grpc.VerifierServiceStub(channel)  # type: ignore[no-untyped-call]
        assert (await stub.Describe(common.DescribeRequest(), timeout=PATIENCE_S)).incarnation == "here"


async def test_members_are_served_on_every_kind_of_call(address: str) -> None:
    async with Trust(TOKEN).channel(address) as channel:
        stub: Any = verifier_grpc.VerifierServiceStub(channel)  # type: ignore[no-untyped-call]
        assert (await stub.Describe(common.DescribeRequest(), timeout=PATIENCE_S)).incarnation == "here"
        rounds = stub.Rounds(timeout=PATIENCE_S)
        await rounds.write(verifier_pb2.VerifyBatch(router_id="r"))
        assert await rounds.read() == verifier_pb2.VerifyBatchResult()


def test_a_token_comes_from_a_file_or_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(VARIABLE, raising=False)
    assert Trust.load("").gate() == []
    monkeypatch.setenv(VARIABLE, "short")
    with pytest.raises(InvalidRequest, match=r"cluster_token_file: expected a token of 16 .* got 5 characters"):
        Trust.load("")
    path = tmp_path / "token"
    path.write_text(f"{TOKEN}\n")
    path.chmod(0o600)
    assert Trust.load(str(path)).gate()


@pytest.mark.parametrize(
    ("text", "mode", "message"),
    [
        (TOKEN, 0o644, r"expected a file that only its owner and group can read, got mode 644; run chmod 600"),
        (TOKEN, 0o602, "got mode 602"),
        ("\n", 0o600, "is empty; write the token to it"),
        ("two words of a token", 0o600, "without spaces, got 20 characters"),
        (None, 0, "expected a readable file"),
    ],
)
def test_insecure_or_invalid_token_file_is_rejected(tmp_path: Path, text: str | None, mode: int, message: str) -> None:
    path = tmp_path / "token"
    if text is not None:
        path.write_text(text)
        path.chmod(mode)
    with pytest.raises(InvalidRequest, match=message) as caught:
        Trust.load(str(path))
    assert text is None or text.strip() == "" or text.strip() not in str(caught.value)


@pytest.mark.parametrize("host", ["0.0.0.0", "10.0.0.1", "[::]", "example.org", ""])
async def test_remote_calls_require_credentials(host: str) -> None:
    with pytest.raises(InvalidRequest, match="cluster_token_file: a cluster token is required"):
        async with OPEN.channel(f"{host}:1"):
            pytest.fail("a stranger was called")
    Trust(TOKEN).require("host", host)
