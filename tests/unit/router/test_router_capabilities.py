"""Capabilities from a verifier's Describe response through to the router's clients."""

import grpc
import httpx
import pytest
from paceline.common.runtime.rpc.status import status_of
from paceline.common.types import wire
from paceline.common.types.capabilities import Capabilities
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.common.types.messages import PROTOCOL_VERSION
from paceline.common.types.params import VerificationMode
from paceline.common.types.requests import SamplingRequest
from paceline.router.grpc.wire import to_model
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN
from paceline.v1 import generation_pb2
from paceline.v1.draft_pb2 import DraftDescription
from paceline.v1.verifier_pb2 import VerifierDescription
from paceline_client._wire import parse_models

from tests.support.waiting import PATIENCE_S
from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, tokens_of
from tests.unit.router.router_workers import VLLM_CAPABILITIES, ScriptedVerifier, VerifierScript

REJECTION = ask(sampling=SamplingRequest(verification_mode=VerificationMode.REJECTION))


def vllm_verifier():
    return ScriptedVerifier(VerifierScript(capabilities=VLLM_CAPABILITIES, numerics_class="gpu"))


@pytest.mark.parametrize("capabilities", [Capabilities(), VLLM_CAPABILITIES])
def test_capabilities_survive_the_wire(capabilities):
    assert wire.from_capabilities(wire.to_capabilities(capabilities)) == capabilities


async def test_an_unsupported_option_is_refused_by_name_before_any_open():
    verifier = vllm_verifier()
    async with cluster([verifier]) as router:
        with pytest.raises(Unsupported, match=r"^verification_mode: .* the vllm engine") as caught:
            await collect(router, REJECTION)
        assert status_of(caught.value).code is grpc.StatusCode.INVALID_ARGUMENT
        transport = httpx.ASGITransport(http_app(router, OPEN))
        async with httpx.AsyncClient(transport=transport, base_url="http://router", timeout=PATIENCE_S) as http:
            for stream in (False, True):
                body = {"prompt": "x", "relaxed_acceptance": 0.5, "stream": stream}
                response = await http.post("/v1/completions", json=body)
                assert (response.status_code, response.json()["error"]["param"]) == (400, "relaxed_acceptance")
            assert verifier.opened == 0
            greedy = {"prompt": "x", "verification_mode": "rejection", "temperature": 0, "max_tokens": 2}
            assert (await http.post("/v1/completions", json=greedy)).status_code == 200
            card = (await http.get("/v1/models")).json()["data"][0]["paceline"]
        (model,) = parse_models(generation_pb2.ListModelsResponse(models=map(to_model, router.models())))
        assert router.snapshot().workers[0].engine == "vllm"
    lacking = ["relaxed_acceptance", "verification_mode"]
    assert (card["engines"], card["identical_text"], card["unsupported_options"]) == (["vllm"], False, lacking)
    assert (model.engines, model.identical_text, model.unsupported_options) == (("vllm",), False, tuple(lacking))


async def test_a_native_verifier_gets_the_request_within_its_own_context():
    gpu, native = vllm_verifier(), ScriptedVerifier(VerifierScript(context_length=12))
    async with cluster([gpu, native]) as router:
        assert len(tokens_of(await collect(router, REJECTION))) == 12 - len(PROMPT)
    assert (gpu.opened, native.opened) == (0, 1)


async def test_a_refusal_by_open_itself_reaches_the_client_by_name():
    class Undeclared(ScriptedVerifier):
        async def Open(self, request, context):  # noqa: N802
            try:
                VLLM_CAPABILITIES.require(wire.from_open(request).sampling)
            except Unsupported as error:
                await context.abort(status_of(error).code, str(error))

    async with cluster([Undeclared()]) as router:
        with pytest.raises(InvalidRequest, match="the vllm engine") as caught:
            await collect(router, REJECTION)
        assert caught.value.field == "verification_mode"
        assert router.snapshot().rounds.verifier_opens == 1


@pytest.mark.parametrize(
    ("describe", "message"),
    [(wire.from_verifier_description, VerifierDescription), (wire.from_draft_description, DraftDescription)],
)
def test_a_worker_that_cannot_read_columns_is_refused(describe, message):
    with pytest.raises(Unsupported, match=r"0\.4\.0 or earlier"):
        describe(message(protocol_version=PROTOCOL_VERSION))
