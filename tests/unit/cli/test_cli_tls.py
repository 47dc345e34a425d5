"""A command that cannot connect because of TLS says so, and says why."""

import asyncio
import json
from contextlib import asynccontextmanager
from functools import partial

import pytest
from aiohttp import test_utils, web
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.common.config.common import ClusterTls
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.runtime.rpc.trust import VARIABLE, Trust
from paceline.common.types.workers import Side
from paceline.router.grpc.service import grpc_ingress
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN
from paceline.v1.verifier_pb2_grpc import VerifierServiceServicer, add_VerifierServiceServicer_to_server

from tests.support.pki import Authority
from tests.unit.router.scripted_router import ScriptedRouter

CA = Authority()


@asynccontextmanager
async def verifier(files):
    trust = Trust(tls=files or ClusterTls())
    server = WorkerServer(
        "127.0.0.1",
        0,
        services=("paceline.v1.VerifierService",),
        add=partial(add_VerifierServiceServicer_to_server, VerifierServiceServicer()),
        interceptors=trust.gate(Side.VERIFIER),
        certificates=trust.certificates,
    )
    try:
        yield f"127.0.0.1:{await server.start()}"
    finally:
        await server.stop(0)


async def error_of(line):
    runner = CliRunner(env={VARIABLE: None, "PACELINE_TLS": None})
    result = await asyncio.to_thread(runner.invoke, paceline, line, catch_exceptions=False)
    assert result.exit_code == 1
    return result.stderr


@pytest.mark.parametrize("command", ["drain", "cache stats --verifier"])
@pytest.mark.parametrize(
    ("served", "client", "words"),
    [
        ("verifier", None, "as a TLS port does to plaintext or a rejected certificate; give --tls"),
        (None, "admin", "it does not use TLS"),
        ("verifier", "stranger", "signed by an unknown CA; check --tls"),
        ("verifier", "unsigned", "; check --tls"),
        ("verifier", "router", "(mutual TLS); give --tls with the folder of the admin certificate"),
        ("router", "admin", "TLS certificate is for another name or role"),
        ("expired", "admin", "TLS certificate has expired"),
    ],
)
async def test_commands_that_call_a_worker(tmp_path, command, served, client, words):
    files = {role: CA.role(tmp_path, role) for role in ("verifier", "router", "admin")}
    files["expired"] = CA.issue(tmp_path / "expired", "verifier.paceline.internal", days=-1)
    Authority().issue(tmp_path / "stranger", "admin.paceline.internal")
    Authority().issue(tmp_path / "unsigned", "admin.paceline.internal", trusted=CA.pem)
    async with verifier(files.get(served)) as address:
        assert words in await error_of(f"{command} {address} {f'--tls {tmp_path / client}' if client else ''}")


@pytest.mark.parametrize("command", ["generate hello", "status"])
async def test_commands_that_call_a_router(tmp_path, command):
    async with verifier(CA.issue(tmp_path, "127.0.0.1")) as address:
        error = await error_of(f"{command} --address {address}")
    assert "a TLS port does to plaintext or a rejected certificate; check --ca-file" in error
    assert ":8000" not in error


async def test_status_reads_both_frontends_over_mutual_tls(tmp_path):
    files = CA.issue(tmp_path, "127.0.0.1")
    certificates, router = Certificates(files, "tls"), ScriptedRouter()
    bound = shared_socket("127.0.0.1", 0)
    http = HttpServer(http_app(router, OPEN), bound, grace_s=0, tls=certificates.https())
    server = grpc_ingress(router, OPEN, "127.0.0.1", 0, max_calls=8, shared=False, certificates=certificates)
    await http.start()
    line = f"status --json --address 127.0.0.1:{await server.start()} --http https://127.0.0.1:{bound.getsockname()[1]}"
    line += f" --ca-file {files.ca_file} --cert-file {files.cert_file} --key-file {files.key_file}"
    result = await asyncio.to_thread(CliRunner().invoke, paceline, line)
    await asyncio.gather(http.stop(), server.stop(0))
    status = json.loads(result.stdout)
    assert status["models"][0]["id"] == router.models()[0].model_id
    assert status["health"]["status"] == "ok"


@pytest.mark.parametrize(
    ("secure", "scheme", "words"),
    [(True, "https", "CERTIFICATE_VERIFY_FAILED"), (False, "https", "[SSL")],
)
async def test_commands_that_call_a_url(tmp_path, secure, scheme, words):
    async def handle(request):
        return web.Response()

    server = test_utils.RawTestServer(handle)
    await server.start_server(ssl=Certificates(CA.issue(tmp_path, "127.0.0.1"), "tls").https() if secure else None)
    error = await error_of(f"trace r --jaeger {scheme}://127.0.0.1:{server.port}")
    await server.close()
    assert words in error


async def test_other_failures_do_not_blame_tls():
    async with verifier(None) as address:
        pass  # its port is closed afterwards
    assert "TLS" not in await error_of(f"drain {address}")
