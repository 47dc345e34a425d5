"""Mutual TLS between services, HTTPS, and certificate rotation while serving."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from paceline.cli.operations.drain import drain, load_trust
from paceline.common.config.common import ClusterTls
from paceline.common.runtime.http.errors import Json
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.common.runtime.rpc.server import LIVENESS, WorkerServer, health_servers
from paceline.common.runtime.rpc.trust import OPEN, Trust
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.workers import Side
from paceline.draft.service import add_to
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.v1 import draft_pb2

from tests.support.pki import Authority, https_client
from tests.support.waiting import PATIENCE_S
from tests.unit.draft.draft_service_kit import served

SERVICE = draft_pb2.DESCRIPTOR.services_by_name["DraftService"]
REFLECTION = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
METHODS = [f"/{SERVICE.full_name}/{method.name}" for method in SERVICE.methods] + [REFLECTION]
SHUT = {grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNIMPLEMENTED}
OURS, THEIRS = Authority(), Authority()


@asynccontextmanager
async def draft_worker(tls: ClusterTls) -> AsyncIterator[str]:
    trust = Trust(tls=tls)
    async with served(NgramDrafter()) as worker:
        server = WorkerServer(
            "127.0.0.1", 0, services=(SERVICE.full_name,), add=add_to(worker.service),
            interceptors=trust.gate(Side.DRAFT), certificates=trust.certificates,
        )  # fmt: skip
        try:
            yield f"127.0.0.1:{await server.start()}"
        finally:
            await server.stop(0)


async def allowed(trust: Trust, address: str, side: Side = Side.DRAFT) -> str:
    """Return the methods that this caller is authorised to call."""
    found = []
    async with trust.channel(address, side) as channel:
        for method in METHODS:
            call: Any = channel.unary_stream(method)
            try:
                _ = [response async for response in call(b"", timeout=PATIENCE_S)]
            except grpc.aio.AioRpcError as error:
                if error.code() in SHUT:
                    continue
            found.append(method.rpartition("/")[2])
    return " ".join(found)


async def test_each_role_may_call_what_it_needs_and_no_more(tmp_path: Path) -> None:
    expected = {
        "router": "Describe Open Release Rounds",
        "verifier": "Features",
        "draft": "Drain",
        "admin": "Describe Drain ServerReflectionInfo",
        "a.router": "",
        "*": "",
    }
    async with draft_worker(OURS.role(tmp_path, "draft")) as address:
        assert {role: await allowed(Trust(tls=OURS.role(tmp_path, role)), address) for role in expected} == expected
        await drain(address, load_trust("", str(tmp_path / "admin")), PATIENCE_S)


async def test_unknown_certificates_and_wrong_roles_are_rejected(tmp_path: Path) -> None:
    async with draft_worker(OURS.role(tmp_path, "draft")) as address:
        assert not await allowed(OPEN, address)
        assert not await allowed(Trust(tls=THEIRS.role(tmp_path, "router", trusted=OURS.pem)), address)
        assert not await allowed(Trust(tls=OURS.role(tmp_path, "router", days=-1)), address)
        assert not await allowed(Trust(tls=OURS.role(tmp_path, "router")), address, Side.VERIFIER)


async def test_both_sides_reload_rotated_files_and_ignore_mismatched_ones(tmp_path: Path) -> None:
    router = Trust(tls=OURS.role(tmp_path, "router"))
    async with draft_worker(OURS.role(tmp_path, "draft")) as address:
        (tmp_path / "draft/tls.key").write_bytes((tmp_path / "router/tls.key").read_bytes())
        assert await allowed(router, address)
        THEIRS.role(tmp_path, "draft")
        assert not await allowed(router, address)
        THEIRS.role(tmp_path, "router")
        assert await allowed(router, address)


async def test_https_reloads_rotated_files(tmp_path: Path) -> None:
    tls, bound = Certificates(OURS.issue(tmp_path, "127.0.0.1"), "tls").https(), shared_socket("127.0.0.1", 0)
    server, url = HttpServer(Json("hello"), bound, grace_s=0, tls=tls), f"https://127.0.0.1:{bound.getsockname()[1]}"

    async def get(authority: Authority, trusted: bytes = b"") -> Any:
        context = https_client(authority.issue(tmp_path / "client", "client", trusted=trusted))
        async with httpx.AsyncClient(verify=context, trust_env=False, timeout=PATIENCE_S) as web:
            return (await web.get(url)).json()

    await server.start()
    try:
        assert await get(OURS) == "hello"
        THEIRS.issue(tmp_path, "127.0.0.1")
        assert await get(THEIRS) == "hello"
        with pytest.raises((httpx.TransportError, OSError)):
            await get(OURS, trusted=THEIRS.pem)
    finally:
        await server.stop()


@pytest.mark.parametrize("name", ["cert_file", "key_file", "ca_file"])
@pytest.mark.parametrize("path", ["", "/nowhere", __file__])
def test_files_that_are_missing_or_wrong_are_refused_at_the_start(tmp_path: Path, name: str, path: str) -> None:
    with pytest.raises(InvalidRequest, match="^tls: expected PEM" if path == __file__ else f"^tls.{name}"):
        Trust(tls=OURS.role(tmp_path, "draft").model_copy(update={name: path}))


def test_a_non_loopback_address_needs_tls_a_token_or_insecure(tmp_path: Path) -> None:
    Trust(tls=OURS.role(tmp_path, "draft")).require("host", "10.0.0.1")
    Trust(insecure=True).require("host", "10.0.0.1")
    with pytest.raises(InvalidRequest, match="--insecure"):
        OPEN.require("host", "10.0.0.1")


async def test_the_health_port_serves_only_liveness_and_readiness() -> None:
    (server,) = health_servers("127.0.0.1", 0)
    address = f"127.0.0.1:{await server.start(serving=False)}"
    try:
        async with OPEN.channel(address) as channel:
            check = partial(health_pb2_grpc.HealthStub(channel).Check, timeout=PATIENCE_S)
            statuses = [(await check(health_pb2.HealthCheckRequest(service=name))).status for name in (LIVENESS, "")]
        assert list(map(health_pb2.HealthCheckResponse.ServingStatus.Name, statuses)) == ["SERVING", "NOT_SERVING"]
        assert not await allowed(OPEN, address)
    finally:
        await server.stop(0)
