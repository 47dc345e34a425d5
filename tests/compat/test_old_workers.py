"""The old names of the verifier work with one warning, and workers of an old protocol are refused."""

import importlib
import logging
import re
import subprocess
import sys
import warnings
from contextlib import AsyncExitStack
from importlib import metadata
from unittest.mock import AsyncMock

import grpc
import pytest
from paceline.discovery.links import Codecs, DraftAdapter, VerifierAdapter
from paceline.router.router import Router
from paceline.types.errors import Unavailable, Unsupported
from paceline.types.messages import SAMPLER_VERSION
from paceline.v1 import draft_pb2, generation_pb2, verifier_pb2, verifier_pb2_grpc

from tests.unit.router.router_kit import ask, collect, tokens_of
from tests.unit.router.router_workers import ScriptedVerifier
from tests.waiting import PATIENCE_S, PATIENT_ROUTER, until
from tools.compat.config_keys import RouterConfig

# Either worker's description in 6cae906: protocol_version (field 1) is "1", sampler_version (field 2) is "2".
OLD_DESCRIPTION = b"\x0a\x011\x12\x012"


@pytest.fixture
async def worker_address(request):
    """A fake worker on loopback whose only RPC is Describe, in the service that the parameter names."""

    async def describe(request, context):
        return OLD_DESCRIPTION

    server = grpc.aio.server()
    handlers = {"Describe": grpc.unary_unary_rpc_method_handler(describe)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(request.param, handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield f"127.0.0.1:{port}"
    await server.stop(None)


@pytest.mark.parametrize("worker_address", ["paceline.v1.TargetService"], indirect=True)
async def test_router_refuses_an_old_verifier_and_names_both_versions(worker_address):
    timeout_s = 0.25
    while True:  # connect always uses up its timeout here, so start short and extend it on a slow machine
        with pytest.raises(Unavailable) as refused:
            await Router.connect(RouterConfig(verifiers=(worker_address,)), timeout_s=timeout_s)
        if "not connected yet" not in str(refused.value) or timeout_s > PATIENCE_S:
            break
        timeout_s *= 2
    assert "TargetService (paceline 0.1.0, protocol 1, sampler version 2)" in str(refused.value)
    current = f"paceline {metadata.version('paceline')}, protocol 1, sampler version {SAMPLER_VERSION}"
    assert f"VerifierService ({current})" in str(refused.value)


@pytest.mark.parametrize("worker_address", ["paceline.v1.DraftService"], indirect=True)
async def test_another_service_is_not_taken_for_an_old_verifier(worker_address):
    adapter = VerifierAdapter(print, print, print, Codecs())
    async with grpc.aio.insecure_channel(worker_address) as channel:
        with pytest.raises(Unavailable, match="UNIMPLEMENTED"):
            await adapter.handshake(adapter.stub(channel), PATIENCE_S)


@pytest.mark.parametrize("worker_address", ["paceline.v1.DraftService"], indirect=True)
async def test_router_refuses_an_old_draft_worker_and_names_both_versions(worker_address, caplog):
    caplog.set_level(logging.INFO, "paceline")
    verifier = ScriptedVerifier()
    async with AsyncExitStack() as stack:
        config = RouterConfig(verifiers=(await verifier.start(),), drafts=(worker_address,), **PATIENT_ROUTER)
        stack.push_async_callback(verifier.kill)
        router = await Router.connect(config, timeout_s=PATIENCE_S)
        stack.push_async_callback(router.close)
        await until(lambda: "incompatible draft worker" in router.snapshot().workers[1].error)
        refused = router.snapshot().workers[1]
        assert len(tokens_of(await collect(router, ask(3)))) == 3  # the verifier still serves, without drafts
    assert not refused.up
    assert "paceline 0.1.0, protocol 1, sampler version 2" in refused.error
    assert f"paceline {metadata.version('paceline')}, protocol 1, sampler version {SAMPLER_VERSION}" in refused.error
    assert refused.error in caplog.text


async def handshake_with_draft_worker(**versions):
    stub = AsyncMock()
    stub.Describe.return_value = draft_pb2.DraftDescription(**versions)
    return await DraftAdapter(print).handshake(stub, PATIENCE_S)


@pytest.mark.parametrize("sampler_version", ["3", "4"])  # 82cfeeb's, and a later one that may match a later verifier
async def test_a_current_or_newer_draft_worker_is_accepted(sampler_version):
    info = await handshake_with_draft_worker(protocol_version="1", sampler_version=sampler_version)
    assert info.sampler_version == sampler_version


async def test_a_draft_worker_of_another_protocol_version_is_refused_with_both_named():
    with pytest.raises(Unsupported, match=r"'0'.* 1"):
        await handshake_with_draft_worker(protocol_version="0", sampler_version=SAMPLER_VERSION)


def test_old_entry_point_runs_the_verifier():
    done = subprocess.run(
        [sys.executable, "-m", "paceline.target", "--help"], capture_output=True, text=True, check=True
    )
    [warning] = done.stderr.splitlines()
    assert "paceline.target is deprecated" in warning
    assert "python -m paceline.verifier" in done.stdout


@pytest.mark.parametrize(
    ("module", "name", "current"),
    [
        ("paceline.v1.target_pb2", "TargetDescription", verifier_pb2.VerifierDescription),
        ("paceline.v1.target_pb2_grpc", "TargetServiceStub", verifier_pb2_grpc.VerifierServiceStub),
    ],
)
def test_old_stub_modules_warn_once(monkeypatch, module, name, current):
    monkeypatch.delitem(sys.modules, module, raising=False)
    with pytest.warns(FutureWarning, match=re.escape(f"{module} is deprecated")) as caught:
        assert getattr(importlib.import_module(module), name) is current
    assert len(caught) == 1


def test_old_field_name_is_accepted_and_readable():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        model = generation_pb2.ModelInfo(id="m", targets=3)
        response = generation_pb2.ListModelsResponse(models=[model])
        assert (model.verifiers, response.models[0].targets) == (3, 3)
    assert [str(warning.message) for warning in caught] == ["ModelInfo.targets is deprecated; use ModelInfo.verifiers"]
