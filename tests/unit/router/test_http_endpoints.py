"""The tokenizer, health and OpenAPI endpoints, and gzip, CORS and unknown-field handling."""

import gzip
import json
from typing import Any

import httpx
import pytest
from paceline.engine.fake.tokenizer import IM_START
from paceline.router.http.app import http_app
from paceline.router.http.body import MAX_BODY_BYTES
from paceline.router.tenants.auth import OPEN

from tests.support.waiting import PATIENCE_S
from tests.unit.router.scripted_router import ScriptedRouter

JSON = {"content-type": "application/json"}


def client_of(router: ScriptedRouter | None = None, **options: Any) -> httpx.AsyncClient:
    transport = httpx.ASGITransport(app=http_app(router or ScriptedRouter(), OPEN, **options))
    return httpx.AsyncClient(transport=transport, base_url="http://test", timeout=PATIENCE_S)


async def test_tokenize_and_detokenize() -> None:
    async with client_of() as client:
        result = (await client.post("/tokenize", json={"prompt": "<|im_start|>hé", "add_special_tokens": False})).json()
        assert result == {
            "count": 4, "max_model_len": 4096, "tokens": [IM_START, *"hé".encode()], "token_strs": None
        }  # fmt: skip
        assert (await client.post("/tokenize", json={"prompt": ""})).json()["tokens"] == []
        back = await client.post("/detokenize", json={"tokens": result["tokens"]})
        assert back.json() == {"prompt": "<|im_start|>hé"}
        chat = await client.post("/tokenize", json={"messages": [{"role": "user", "content": "x"}]})
        assert bytes(token for token in chat.json()["tokens"] if token < 256) == b"user\nx\nassistant\n"
        info = (await client.get("/tokenizer_info")).json()
        assert info["eos_token"] == "<|im_end|>"
        assert "add_generation_prompt" in info["chat_template"]


@pytest.mark.parametrize(
    ("path", "body", "param"),
    [
        ("/tokenize", {}, "prompt"),
        ("/tokenize", {"prompt": "x", "messages": []}, "prompt"),
        ("/tokenize", {"prompt": "x", "bogus": 1}, "bogus"),
        ("/detokenize", {"tokens": ["x"]}, "tokens"),
    ],
)
async def test_tokenizer_errors_name_the_field(path: str, body: dict[str, Any], param: str) -> None:
    async with client_of() as client:
        response = await client.post(path, json=body)
    assert (response.status_code, response.json()["error"]["param"]) == (400, param)


async def test_health_version_and_load() -> None:
    router = ScriptedRouter()
    async with client_of(router) as client:
        assert (await client.get("/load")).json() == {"server_load": 0}
        assert (await client.get("/version")).json()["version"]
        assert [(await client.get(path)).status_code for path in ("/health", "/ping")] == [200, 200]
        router.served = ()
        assert (await client.get("/health")).status_code == 503
        refused = await client.post("/v1/embeddings", json={"input": "x"})
    assert refused.status_code == 400
    assert "only generates text" in refused.json()["error"]["message"]


async def test_default_max_tokens_respects_the_logprobs_limit() -> None:
    router = ScriptedRouter()
    async with client_of(router) as client:
        await client.post("/v1/completions", json={"prompt": "x", "max_tokens": 5, "logprobs": 20})
        body = {"messages": [{"role": "user", "content": "x"}], "logprobs": True, "top_logprobs": 20, "n": 2}
        await client.post("/v1/chat/completions", json=body)
        await client.post("/v1/chat/completions", json=body | {"stream": True})
    assert [request.sampling.max_tokens for request in router.requests[::2]] == [5, 3120, None]


async def test_openapi_document_and_docs_page() -> None:
    async with client_of() as client:
        document = (await client.get("/openapi.json")).json()
        page = await client.get("/docs")
    schemas = document["components"]["schemas"]
    for path, fields in (
        ("/v1/completions", {"prompt", "echo", "suffix"}),
        ("/v1/chat/completions", {"messages", "tools"}),
        ("/v1/responses", {"input", "temperature", "background"}),
    ):
        reference = document["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"]["$ref"]
        assert fields <= schemas[reference.rpartition("/")[2]]["properties"].keys()
    assert json.dumps(document).count("#/$defs/") == 0
    assert "max_completion_tokens" in page.text
    assert not any(mark in page.text for mark in ("http://", "https://", "<script"))
    assert page.headers["content-security-policy"].startswith("default-src 'none'")


async def test_gzip_body() -> None:
    router, body = ScriptedRouter(), json.dumps({"prompt": "x" * 100_000}).encode()
    async with client_of(router) as client:
        headers = JSON | {"content-encoding": "gzip"}
        response = await client.post("/v1/completions", content=gzip.compress(body), headers=headers)
        assert response.status_code == 200
        assert router.requests[0].text == "x" * 100_000
        bomb = gzip.compress(b" " * (MAX_BODY_BYTES + 1))
        broken = gzip.compress(body)
        for content, status, param in (
            (bomb, 413, "body"), (body, 400, "body"), (broken[:-9], 400, "body"), (broken + b"x", 400, "body")
        ):  # fmt: skip
            response = await client.post("/v1/completions", content=content, headers=headers)
            assert (response.status_code, response.json()["error"]["param"]) == (status, param)
        response = await client.post("/v1/completions", content=body, headers=JSON | {"content-encoding": "br"})
        assert (response.status_code, response.json()["error"]["param"]) == (400, "content-encoding")


async def test_cors_allows_only_configured_origins() -> None:
    preflight = {"origin": "https://chat.example", "access-control-request-method": "POST"}
    preflight |= {"access-control-request-headers": "authorization,content-type"}
    async with client_of() as client:
        assert (await client.options("/v1/completions", headers=preflight)).status_code == 405
    async with client_of(origins=("https://chat.example",)) as client:
        allowed = await client.options("/v1/completions", headers=preflight)
        assert allowed.headers["access-control-allow-origin"] == "https://chat.example"
        assert "authorization" in allowed.headers["access-control-allow-headers"]
        other = await client.options("/v1/completions", headers=preflight | {"origin": "https://other.example"})
        assert "access-control-allow-origin" not in other.headers
        response = await client.post(
            "/v1/completions", json={"prompt": "x"}, headers={"origin": "https://chat.example"}
        )
        assert response.headers["access-control-allow-origin"] == "https://chat.example"


async def test_unknown_fields_can_be_ignored(caplog: pytest.LogCaptureFixture) -> None:
    body = {"prompt": "x", "bogus": 1, "suffix": ""}
    async with client_of() as client:
        assert (await client.post("/v1/completions", json=body)).json()["error"]["param"] == "bogus"
    async with client_of(unknown_fields="warn") as client:
        assert (await client.post("/v1/completions", json=body)).status_code == 200
        refused = await client.post("/v1/completions", json=body | {"use_beam_search": True})
        assert refused.json()["error"]["param"] == "use_beam_search", "a known field that would change the output"
    assert "'bogus'" in caplog.text
