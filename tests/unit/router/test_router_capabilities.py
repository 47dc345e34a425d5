"""Capabilities from a verifier's Describe response through to the router's clients."""

import grpc
import httpx
import pytest
from paceline.router.grpc.wire import to_model
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN
from paceline.runtime.rpc.status import status_of
from paceline.types import wire
from paceline.types.capabilities import Capabilities
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.params import VerificationMode
from paceline.types.requests import SamplingRequest
from paceline.v1 import generation_pb2
from paceline_client._wire import parse_models

from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, tokens_of
from tests.unit.router.router_workers import VLLM_CAPABILITIES, ScriptedDraft, ScriptedVerifier, VerifierScript
from tests.waiting import PATIENCE_S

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


async def test_a_verifier_that_declares_nothing_gets_the_request_within_its_own_context():
    gpu, released = vllm_verifier(), ScriptedVerifier(VerifierScript(context_length=12))
    async with cluster([gpu, released]) as router:
        assert len(tokens_of(await collect(router, REJECTION))) == 12 - len(PROMPT)
    assert (gpu.opened, released.opened) == (0, 1)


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
    ("field", "request_"),
    [
        ("cache_salt", ask(3, cache_salt="s")),
        ("skip_special_tokens", ask(sampling=SamplingRequest(max_tokens=3, skip_special_tokens=False))),
        ("include_stop_str_in_output", ask(sampling=SamplingRequest(max_tokens=3, include_stop_str_in_output=True))),
        ("stop", ask(sampling=SamplingRequest(max_tokens=3, stop=("<|im_start|>user",)))),
    ],
)
async def test_a_worker_that_would_ignore_an_option_never_gets_it(field, request_):
    async with cluster([ScriptedVerifier()]) as router:
        with pytest.raises(Unsupported, match=rf"^{field}.*older release"):
            await collect(router, request_)
        ends_anyway = SamplingRequest(max_tokens=3, stop=("<|im_end|>",), stop_token_ids=(257,))
        await collect(router, ask(sampling=ends_anyway))
    old, new, old_draft = (
        ScriptedVerifier(),
        ScriptedVerifier(VerifierScript(capabilities=Capabilities())),
        ScriptedDraft(),
    )
    async with cluster([old, new], [old_draft]) as router:
        await collect(router, request_)
        assert (old.opened, new.opened) == (0, 1)
        assert not (request_.cache_salt and old_draft.opened)
