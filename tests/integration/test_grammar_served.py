"""Structured output through the SDK and the HTTP API, on a real router, draft worker and verifier."""

import asyncio
import contextlib
import json
import random
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import httpx
import pytest
from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import DraftConfig
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.draft import assembly as draft_assembly
from paceline.draft import service as draft_service
from paceline.draft.worker import DraftWorker
from paceline.router.grpc.service import grpc_ingress
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN
from paceline.verifier import assembly as verifier_assembly
from paceline.verifier import service as verifier_service
from paceline_client import AsyncClient, InvalidRequestError, Speculation

from bench.lib.small_cluster import connected, serving
from tests.support.waiting import PATIENCE_S, PATIENT_ROUTER

MODEL = "fake:seed=3,spread=2"
SCHEMA = {
    "type": "object",
    "properties": {"rider": {"enum": ["ada", "grace"]}, "place": {"type": "integer", "minimum": 1, "maximum": 40}},
    "required": ["rider", "place"],
    "additionalProperties": False,
    "x-guidance": {"whitespace_flexible": False},
}
CHAT: dict[str, Any] = {"messages": [{"role": "user", "content": "who?"}], "max_tokens": 80, "seed": 4}
AS_SCHEMA = {"response_format": {"type": "json_schema", "json_schema": {"name": "result", "schema": SCHEMA}}}


def quiet(line: str) -> None:
    pass


@contextlib.asynccontextmanager
async def target() -> AsyncIterator[str]:
    config = VerifierConfig(engine=TargetEngineConfig(model=MODEL))
    loaded = verifier_assembly.load(config, quiet)
    verifier = verifier_assembly.build_verifier(config, loaded, "t-1")
    description = verifier_assembly.describe(verifier, loaded)
    compiler = verifier_assembly.build_grammar_compiler(loaded)
    service = verifier_service.VerifierService(
        verifier, loaded.engine, description, loaded.tokenizer_files, compiler=compiler
    )
    server = WorkerServer(
        "127.0.0.1", 0, services=(verifier_service.SERVICE_NAME,), add=verifier_service.add_to(service)
    )
    async with serving(server, service) as address:
        yield address


@contextlib.asynccontextmanager
async def draft() -> AsyncIterator[str]:
    config = DraftConfig(engine=EngineConfig(model=f"{MODEL},quality=0.8"))
    offered = draft_assembly.assemble(config, quiet)
    worker = DraftWorker([offer.drafter for offer in offered], "ngram", incarnation="d-1")
    service = draft_service.DraftService(worker, draft_assembly.describe(config, offered, "d-1"))
    server = WorkerServer("127.0.0.1", 0, services=(draft_service.SERVICE_NAME,), add=draft_service.add_to(service))
    async with serving(server, service) as address:
        yield address


@dataclass
class Clients:
    http: httpx.AsyncClient
    sdk: AsyncClient

    async def chat(self, **fields: Any) -> httpx.Response:
        return await self.http.post("/v1/chat/completions", json=CHAT | fields)


@contextlib.asynccontextmanager
async def cluster(**settings: Any) -> AsyncIterator[Clients]:
    """Run a verifier, a draft worker and a router. ``settings`` go to the router."""
    async with target() as verifier_address, draft() as draft_address:
        config = RouterConfig(verifiers=(verifier_address,), drafts=(draft_address,), **PATIENT_ROUTER, **settings)
        router = await connected(config, random.Random(7))
        ingress = grpc_ingress(router, OPEN, "127.0.0.1", 0, max_calls=64, shared=False)
        port = await ingress.start()
        transport = httpx.ASGITransport(app=http_app(router, OPEN))
        try:
            async with (
                httpx.AsyncClient(transport=transport, base_url="http://test", timeout=PATIENCE_S) as http,
                AsyncClient(f"127.0.0.1:{port}", timeout=PATIENCE_S) as sdk,
            ):
                yield Clients(http, sdk)
        finally:
            await ingress.stop(0)
            await router.close()


SPECULATION: list[dict[str, Any]] = [
    {"mode": "off"},
    *({"mode": "fixed", "max_draft_tokens": k, "drafter": name} for name in ("ngram", "model") for k in (1, 4, 8)),
]


async def test_http_output_matches_the_schema_and_is_independent_of_speculation() -> None:
    async with cluster() as clients:
        responses = await asyncio.gather(
            *(clients.chat(speculation=speculation, **AS_SCHEMA) for speculation in SPECULATION)
        )
    bodies = [response.json() for response in responses]
    texts = {body["choices"][0]["message"]["content"] for body in bodies}
    assert len(texts) == 1
    value = json.loads(texts.pop())
    assert set(value) == {"rider", "place"}
    assert 1 <= value["place"] <= 40
    assert {body["choices"][0]["finish_reason"] for body in bodies} == {"stop"}
    accepted = [body["metrics"]["speculative_decoding"]["num_accepted_draft_tokens"] for body in bodies]
    assert bodies[0]["paceline"]["models"]["proposers"] == ["grammar"], "forced tokens need no drafter"
    assert max(accepted) > accepted[0], accepted


async def test_rejection_mode_follows_the_grammar() -> None:
    async with cluster() as clients:
        speculation = {"mode": "fixed", "max_draft_tokens": 4, "drafter": "model"}
        response = await clients.chat(
            speculation=speculation, verification_mode="rejection", temperature=0.9, **AS_SCHEMA
        )
    assert json.loads(response.json()["choices"][0]["message"]["content"]).keys() == {"rider", "place"}


async def test_sdk_output_matches_regex_lark_and_json_schema() -> None:
    speculation = Speculation("fixed", 4, "model")
    async with cluster() as clients:
        by_regex = await clients.sdk.generate("who?", regex="(ada|grace) is [0-9]{1,3}", speculation=speculation)
        by_lark = await clients.sdk.generate("who?", grammar='start: ("ada" | "grace") " is " /[0-9]{1,3}/', seed=2)
        by_schema = await clients.sdk.generate("who?", json_schema=SCHEMA, max_tokens=80)
    assert re.fullmatch("(ada|grace) is [0-9]{1,3}", by_regex.text)
    assert re.fullmatch("(ada|grace) is [0-9]{1,3}", by_lark.text)
    assert json.loads(by_schema.text)["rider"] in ("ada", "grace")


async def test_an_invalid_grammar_is_rejected_on_both_frontends_and_later_requests_succeed() -> None:
    async with cluster() as clients:
        bad = {"type": "json_schema", "json_schema": {"name": "n", "schema": {"type": "nope"}}}
        response = await clients.chat(response_format=bad)
        error = response.json()["error"]
        assert (response.status_code, error["param"]) == (400, "response_format")
        assert "Invalid type: nope" in error["message"]
        with pytest.raises(InvalidRequestError, match=r"grammar\.regex: expected a grammar that compiles.*unclosed"):
            await clients.sdk.generate("who?", regex="(")
        with pytest.raises(InvalidRequestError, match="ignore_eos: it cannot be combined with a grammar"):
            await clients.sdk.generate("who?", regex="a", ignore_eos=True)
        with pytest.raises(InvalidRequestError, match="sampling: the options allow no further token"):
            await clients.sdk.generate("who?", regex="abc", min_tokens=10, max_tokens=20)
        assert (await clients.sdk.generate("who?", regex="abc")).text == "abc"
